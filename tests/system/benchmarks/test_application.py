"""The ``application`` benchmark measures a task's wait in a worker that is sending."""

from pathlib import Path

import pytest

from benchmarks.application import BASELINE_COMMIT, start_busy_worker
from benchmarks.version_comparison import Version, export_commit
from outbox_mail.testing.waiting import wait_until


@pytest.mark.release
def test_busy_worker_records_the_wait_of_a_task(tmp_path: Path) -> None:
    export_commit(BASELINE_COMMIT, tmp_path / "source")
    version = Version("baseline", tmp_path / "source", tmp_path / "imports.log")

    with start_busy_worker(version, mails=50, latency_ms=0) as worker:
        worker.send_task()
        wait_until(worker.read_waits, 60, "the task")

        assert len(worker.read_waits()) == 1
    version.check_imports()
