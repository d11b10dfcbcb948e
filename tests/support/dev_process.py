"""Runs ``outbox-mail dev`` in the background."""

import re
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from urllib.request import urlopen

from outbox_mail.testing.waiting import wait_until
from tests.support.command_runner import COMMAND, CommandRunner

FREE_PORTS = ("--viewer-port=0", "--console-port=0")


@dataclass
class DevProcess:
    process: subprocess.Popen[bytes]
    log: Path

    def wait_for_output(self, pattern: str) -> str:
        wait_until(lambda: self.process.poll() is not None or re.search(pattern, self.log.read_text()), 180)
        found = re.findall(pattern, self.log.read_text())
        assert found, self.log.read_text()
        return found[0]

    def read_page(self, label: str) -> str:
        with urlopen(self.wait_for_output(f"{label}: (.*)\n")) as response:
            return response.read().decode()

    def wait_for_email(self, text: str) -> None:
        wait_until(lambda: text in self.read_page("Received mail"), 120, every_seconds=0.2)


@contextmanager
def start_dev(folder: Path, *arguments: str, program: Path = COMMAND, **variables: str) -> Iterator[DevProcess]:
    """Run ``dev`` during the block, then interrupt it and assert that it stops cleanly."""
    log = folder / "dev.log"
    with log.open("w") as output:
        process = subprocess.Popen(
            [program, "dev", *FREE_PORTS, *arguments],
            cwd=folder,
            env=CommandRunner(**variables).build_environment(),
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
        )
    try:
        yield DevProcess(process, log)
    finally:
        process.send_signal(signal.SIGINT)
        try:
            process.wait(90)
        finally:
            process.kill()
            print(log.read_text())
    assert process.returncode == 0
    assert "Traceback" not in log.read_text()
