"""The whole system as its own processes, seen from outside: what the demo promises."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
import urllib.request
from pathlib import Path
from typing import Any, Self

import pytest

from outbox_mail.testing.waiting import until

ROOT = Path(__file__).parents[2]

pytestmark = pytest.mark.timeout(300)


def command(folder: Path, *options: str) -> list[str]:
    return [sys.executable, "-m", "examples.demo", "--folder", str(folder), *options]


def processes_of(folder: Path) -> dict[int, str]:
    """Whatever names the folder in its arguments or environment, or works in it: the demo and all its children."""
    found = {}
    for process in Path("/proc").iterdir():
        if not process.name.isdigit() or int(process.name) == os.getpid():
            continue
        try:
            arguments = (process / "cmdline").read_bytes().replace(b"\0", b" ").decode(errors="replace")
            said = arguments.encode() + (process / "environ").read_bytes() + str((process / "cwd").readlink()).encode()
        except OSError:
            continue
        if str(folder).encode() in said and arguments:
            found[int(process.name)] = arguments
    return found


def assert_right(outcome: dict[str, Any]) -> None:
    """Everything of 40 orders ended as it must, and everybody heard of it."""
    assert outcome["ok"] is True
    assert outcome["orders"] == 40
    assert outcome["accepted_by_server"] == outcome["sent"] + outcome["copies"]
    assert outcome["sent"] == sum(scene["asked"] for scene in outcome["scenes"].values()) - 3
    assert outcome["failed"] == 2
    assert outcome["rolled_back"] == 1
    assert len(outcome["scenes"]) == 8
    assert set(outcome["destinations"]) == {"erp", "invoicing", "marketplace"}
    assert all(each["taken"] == each["emitted"] > 40 for each in outcome["destinations"].values())
    # Those that the one who sends had under way when it was killed.
    assert outcome["copies"] <= 8


def test_killing_the_one_that_sends_without_a_broker_changes_the_time_and_nothing_else(tmp_path: Path) -> None:
    options = ["--orders", "40", "--exit", "--json", "--deadline", "240", "--no-broker", "--kill", "run"]
    ended = subprocess.run(
        command(tmp_path, *options), cwd=ROOT, capture_output=True, text=True, timeout=280, check=False
    )
    assert ended.returncode == 0, ended.stderr
    assert "kill -9 run" in ended.stderr
    assert_right(json.loads(ended.stdout.splitlines()[-1]))
    assert processes_of(tmp_path) == {}


class Endless:
    """A demo that goes on until somebody ends it: kill -9 at the end of its context."""

    def __init__(self, folder: Path, *options: str) -> None:
        self.log = folder.parent / f"{folder.name}.log"
        with self.log.open("wb") as log:
            self.process = subprocess.Popen(
                command(folder, "--rate", "20", *options), cwd=ROOT, stdout=log, stderr=log, start_new_session=True
            )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.process.kill()
        self.process.wait()

    def until_it_says(self, pattern: str) -> None:
        until(lambda: re.search(pattern, self.said(), re.MULTILINE), 240, pattern, every_seconds=0.1)

    def said(self) -> str:
        return self.log.read_text()


def test_a_killed_demo_leaves_no_process_and_in_the_next_one_every_mail_ends_as_it_must(tmp_path: Path) -> None:
    folder = tmp_path / "demo"
    with Endless(folder) as demo:
        demo.until_it_says("SENT [1-9]")
        inbox = re.search(r"Inbox: (http://\S+)", demo.said())
        assert inbox
        with urllib.request.urlopen(inbox[1], timeout=60) as page:
            assert b"/mail/1" in page.read()
        second = subprocess.run(command(folder), cwd=ROOT, capture_output=True, text=True, timeout=120, check=False)
        assert second.returncode == 2
        assert "Another demo is running in" in second.stderr
        assert 'make demo ARGS="--folder ' in second.stderr
        assert len(processes_of(folder)) >= 8
    until(lambda: processes_of(folder) == {}, 60, "the end of all children", every_seconds=0.2)

    # There each is killed in the middle, which changes the time and nothing else.
    kills = [f"--kill={victim}" for victim in ("relay", "worker", "broker")]
    with Endless(folder, "--orders", "40", "--json", *kills) as following:
        following.until_it_says(r"^orders 40  PENDING 0  SENDING 0  SENT \d+  FAILED \d+$")
        following.process.send_signal(signal.SIGINT)
        assert following.process.wait(120) == 0, following.said()
    assert re.findall("^kill -9 (.+)", following.said(), re.MULTILINE) == ["relay", "worker", "broker"]
    assert "All checks passed." in following.said()
    assert_right(json.loads(following.said().splitlines()[-1]))
    assert processes_of(folder) == {}
