"""Cleanup of the processes that a comparison benchmark starts and suspends."""

import json
import os
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from benchmarks.infrastructure import ROOT
from outbox_mail.testing.waiting import wait_until

HOLDS = """
import json, signal
from benchmarks import contenders
from benchmarks.process_stats import list_process_tree
from benchmarks.interleaved_runner import race, runner

with (
    runner(contenders.service(workers=1), 40) as one,
    runner(contenders.service(workers=2), 40) as other,
):
    race([one])
    print(json.dumps([each for r in (one, other) for pid in r._pids for each in list_process_tree(pid)]), flush=True)
    signal.pause()
"""


def read_process_state(pid: int) -> str:
    """Return the process state (``T`` if suspended), or an empty string if the process is gone."""
    with suppress(OSError):
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    return ""


@pytest.mark.release
def test_killed_benchmark_leaves_no_processes(tmp_path: Path) -> None:
    environment = os.environ | {"TMPDIR": str(tmp_path)}
    with subprocess.Popen([sys.executable, "-c", HOLDS], cwd=ROOT, env=environment, stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout is not None
            held = json.loads(process.stdout.readline())
            # A child may have just exited. A parent stays in D if its child was suspended between vfork() and exec().
            idle = {"", "Z", "D"}
            wait_until(lambda: set(map(read_process_state, held)) - idle == {"T"}, 60, "all processes to stand still")
        finally:
            process.kill()

    # Ignore zombies: reaping them is up to the init process.
    wait_until(lambda: {read_process_state(pid) for pid in held} <= {"", "Z"}, 60, "all processes to end")
