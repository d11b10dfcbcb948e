"""Runs the steps of a documentation page and compares their output with the page."""

import os
import re
import shlex
import signal
import subprocess
import sys
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from tempfile import TemporaryFile
from typing import Final

import pytest

from outbox_mail.settings import ENV_PREFIX
from outbox_mail.testing.waiting import wait_until
from tests.support.command_runner import COMMAND
from tests.support.dev_process import FREE_PORTS
from tests.support.fork_server import start_python

_STEP: Final = re.compile(
    r"^(?:`(?P<file>[\w./]+)`\n\n)?```(?P<kind>\w+)\n(?P<text>.*?)^```$", re.DOTALL | re.MULTILINE
)
_ID: Final = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_TIME: Final = re.compile(r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d")
_TIMEOUT_SECONDS: Final = 180
# Kills the shell and its children when its standard input closes, which also happens if pytest crashes.
_KILL_ON_EXIT: Final = "exec 3<&0 </dev/null; (trap '' INT; read _ <&3; kill -KILL 0) & exec 3<&-; "


class TutorialRunner:
    """Follows a tutorial's steps in an empty folder."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.ids: dict[str, str] = {}
        """Maps IDs on the page to IDs in this run."""
        self._programs: list[subprocess.Popen[bytes]] = []
        kept = {name: value for name, value in os.environ.items() if not name.startswith(ENV_PREFIX)}
        self._environment = kept | {"PATH": f"{Path(sys.executable).parent}:{kept['PATH']}", "PYTHONUNBUFFERED": "1"}

    def write(self, file: str, text: str) -> None:
        path = self.folder / file
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)

    def start_in_background(self, line: str) -> None:
        if opens_shell := line.endswith(" -- bash --norc"):
            # Save the shell's environment for the next steps. The default ports may already be in use.
            script = "export -p > saved && mv saved settings.env && exec sleep 600"
            line = f"exec {line.removesuffix('-- bash --norc')} {shlex.join([*FREE_PORTS, '--', 'sh', '-c', script])}"
        line = line.removesuffix(" &")
        with (self.folder / f"{len(self._programs)}.log").open("wb") as log:
            self._programs.append(
                subprocess.Popen(
                    ["/bin/sh", "-c", _KILL_ON_EXIT + self._prepend_settings(line)],
                    cwd=self.folder,
                    env=self._environment,
                    stdin=subprocess.PIPE,
                    stdout=log,
                    stderr=subprocess.STDOUT,
                    start_new_session=True,
                )
            )
        if opens_shell:
            wait_until((self.folder / "settings.env").exists, _TIMEOUT_SECONDS, "outbox-mail dev")
            vars(self).pop("_settings", None)
        if "| tee servers.env" in line:
            # The next steps need the servers.
            servers = self.folder / "servers.env"
            wait_until(lambda: servers.exists() and servers.read_text(), _TIMEOUT_SECONDS, "the servers")

    def run_and_check(self, command: str, shown: str) -> None:
        """Run a command and check its output, retrying outbox-mail commands until it matches."""
        for theirs, ours in self.ids.items():
            command = command.replace(theirs, ours)
        output = ""

        def output_matches() -> bool:
            nonlocal output
            code, out, output = self._run(command)
            return code == 0 and _matches(shown, out)

        try:
            wait_until(
                output_matches, _TIMEOUT_SECONDS if command.startswith((". ", "outbox-mail ")) else 0, every_seconds=1
            )
        except TimeoutError:
            logs = "".join(path.read_text(errors="replace")[-2000:] for path in sorted(self.folder.glob("*.log")))
            pytest.fail(f"$ {command}\n{output}\ninstead of\n{shown}\n{logs}")
        self.ids |= dict(zip(_ID.findall(shown), _ID.findall(output), strict=False))

    def stop(self) -> None:
        """Interrupt the background processes in reverse order."""
        for program in reversed(self._programs):
            os.killpg(program.pid, signal.SIGINT)
            with suppress(subprocess.TimeoutExpired):
                program.wait(60)
            program.communicate()  # closes its input, which kills any remaining children

    def _run(self, command: str) -> tuple[int, str, str]:
        """Return the exit code, stdout, and stdout combined with stderr."""
        words = shlex.split(command)
        programs = {"outbox-mail": [str(COMMAND)], "python": []}
        with Path(os.devnull).open("rb") as nothing, TemporaryFile() as out, TemporaryFile() as err:
            files = (nothing, out, err)
            if words[0] in programs and ">" not in words:
                arguments = programs[words[0]] + words[1:]
                process = start_python(*arguments, files=files, environ=self._settings, folder=self.folder)
            else:
                shell = ["/bin/sh", "-c", self._prepend_settings(command)]
                process = subprocess.Popen(
                    shell, cwd=self.folder, env=self._environment, stdin=nothing, stdout=out, stderr=err
                )
            try:
                code = process.wait(_TIMEOUT_SECONDS)
            finally:
                process.kill()
            out.seek(0)
            err.seek(0)
            output = out.read().decode()
            return code, output, output + err.read().decode()

    @cached_property
    def _settings(self) -> dict[str, str]:
        """The environment after sourcing settings.env."""
        shell = ["/bin/sh", "-c", f"{self._prepend_settings('env')} -0"]
        output = subprocess.run(
            shell, cwd=self.folder, env=self._environment, capture_output=True, text=True, check=True
        )
        return dict(line.split("=", 1) for line in output.stdout.rstrip("\0").split("\0"))

    def _prepend_settings(self, command: str) -> str:
        known = (self.folder / "settings.env").exists()
        return f". ./settings.env; {command}" if known and command != ". ./settings.env" else command


def _matches(shown: str, output: str) -> bool:
    """Compare output, ignoring IDs, times, whitespace and text elided with ``…``."""

    def normalize(text: str) -> str:
        text = _TIME.sub("TIME", _ID.sub("ID", text))
        lines = (re.sub(r"─+", "─", " ".join(line.split())) for line in text.splitlines())
        return "".join(f"{line}\n" for line in lines if line)

    wanted = re.escape(normalize(shown)).replace("…\\\n", "(?:.*\\n)*")
    return re.fullmatch(wanted, normalize(output)) is not None


def follow_tutorial(page: str, runner: TutorialRunner) -> None:
    for step in _STEP.finditer(page):
        file, kind, text = step["file"], step["kind"], step["text"]
        if file:
            runner.write(file, text)
        elif kind == "shell":
            runner.start_in_background(text.strip())
        elif kind == "console":
            for command, shown in re.findall(r"^\$ (.+)\n((?:(?!\$ ).*\n)*)", text, re.MULTILINE):
                runner.run_and_check(command, shown)
