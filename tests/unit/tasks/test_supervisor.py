"""How the worker supervisor handles child processes that exit."""

import subprocess
import sys
from pathlib import Path

import pytest

WATCH = Path(__file__).parents[3] / "tasks" / "supervisor.py"
AS_PARENT = """
import os, signal, sys, time

signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGCHLD})
stray = os.fork()
if not stray:
    os._exit(3)
worker = os.fork()
if not worker:
    while True:
        try:
            os.kill(stray, 0)
        except ProcessLookupError:
            os._exit(7)
        time.sleep(0.01)
os.execv(sys.executable, [sys.executable, sys.argv[1], str(worker)])
"""


@pytest.mark.slow
def test_exit_of_unrelated_child_is_ignored() -> None:
    """PID 1 in a container inherits all orphaned processes."""
    ended = subprocess.run([sys.executable, "-c", AS_PARENT, str(WATCH)], timeout=90, check=False)

    assert ended.returncode == 7
