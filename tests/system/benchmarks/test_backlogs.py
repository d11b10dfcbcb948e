"""The ``backlogs`` benchmark measures behind a real backlog, and reports no success without one."""

from __future__ import annotations

import json
import math

import pytest

from benchmarks import backlogs


def test_probe_arrives_while_the_backlog_waits(capsys: pytest.CaptureFixture[str]) -> None:
    size = ["--rows=20", "--probes=1", "--timeout=90"]
    code = backlogs.main(["--scenario=paused_template", "--deployment=run", "--json", *size])

    output = capsys.readouterr().out
    result = json.loads(output.splitlines()[-1])
    assert "20 of 20 rows still wait" in output
    assert result["ratios"]["run_paused_template_probe_seconds"] > 0
    assert result["targets"] == {"run_paused_template_probe_seconds": {"at_most": 2}}
    assert code == 0


@pytest.mark.parametrize(
    ("delays", "waiting", "is_met"),
    [([0.1, 0.2], 100, True), ([0.1, 3], 100, False), ([0.1, math.inf], 100, False), ([0.1, 0.2], 49, False)],
    ids=["prompt", "one_late", "one_timed_out", "drained"],
)
def test_target_needs_every_probe_and_a_backlog(delays: list[float], waiting: int, is_met: bool) -> None:
    slowest = backlogs.find_slowest(delays, waiting=waiting, rows=100)

    assert backlogs.TARGETS["probe_seconds"].met(slowest) is is_met
