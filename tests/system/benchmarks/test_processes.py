"""Suspending and resuming a process together with its children."""

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from benchmarks.process_stats import cpu_seconds, list_process_tree, resume, suspend
from outbox_mail.testing.waiting import wait_until

BUSY = "while True: pass"
PARENT = f"import subprocess, sys; subprocess.run([sys.executable, '-c', {BUSY!r}])"


@pytest.fixture
def pid() -> Iterator[int]:
    with subprocess.Popen([sys.executable, "-c", PARENT]) as process:
        try:
            # A parent cannot be stopped until its child has called exec.
            wait_until(lambda: programs(process.pid) == [PARENT, BUSY], what="the child")
            yield process.pid
        finally:
            for each in reversed(list_process_tree(process.pid)):
                subprocess.run(["kill", "-KILL", str(each)], check=True)


def programs(pid: int) -> list[str]:
    """Return the last argument of the process and of its child. There is none during exec."""
    arguments = [Path(f"/proc/{each}/cmdline").read_text().split("\0") for each in list_process_tree(pid)]
    return [last for each in arguments for last in each[-2:-1]]


def states(pid: int) -> set[str]:
    """Return the states of the process and its child; ``T`` means stopped."""
    return {Path(f"/proc/{each}/stat").read_text().rpartition(")")[2].split()[0] for each in list_process_tree(pid)}


def test_process_tree_is_suspended_and_resumed(pid: int) -> None:
    suspend([pid])
    wait_until(lambda: states(pid) == {"T"}, what="both to stand still")
    held = cpu_seconds([pid])

    resume([pid])

    wait_until(lambda: cpu_seconds([pid]) > held, what="the child to work")
