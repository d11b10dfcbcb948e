"""The ``idle`` benchmark counts an installation's work, and times its emails."""

from pathlib import Path

import pytest

from benchmarks import idle
from benchmarks.infrastructure import ROOT
from benchmarks.version_comparison import Version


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
