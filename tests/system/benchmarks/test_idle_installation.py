"""The ``idle`` benchmark counts an installation's work, and times its emails."""

from pathlib import Path

import psycopg
import pytest

from benchmarks import idle
from benchmarks.infrastructure import ROOT
from benchmarks.version_comparison import Version
from outbox_mail.testing.waiting import wait_until


@pytest.mark.release
def test_installation_is_measured(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(idle, "_QUIET_SECONDS", 0.1)

    with idle.start_installation("ours", Version("ours", ROOT, tmp_path / "imports.log")) as installation:
        [latency_seconds] = idle.measure_latency([installation], 0.1)
        [used] = idle.measure_usage([installation], 3)

    assert latency_seconds > 0
    assert used["transactions"] > 0
    assert used["commands"] > 0
    assert 0 < used["connections"] <= 10


@pytest.mark.release
def test_installation_with_a_sync_drains_a_change(tmp_path: Path) -> None:
    with (
        idle.start_sync_installation(Version("ours", ROOT, tmp_path / "imports.log")) as installation,
        psycopg.connect(installation.testbed.postgres.url, autocommit=True) as connection,
    ):
        connection.execute("INSERT INTO shop_product VALUES (1, 100)")

        wait_until(lambda: connection.execute("SELECT FROM outbox_events").rowcount, 60)
