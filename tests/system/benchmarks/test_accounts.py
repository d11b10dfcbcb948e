"""The ``accounts`` benchmark delivers its probes beside broken accounts, and reports no success without them."""

from __future__ import annotations

import json
import math

import pytest

from benchmarks import accounts


@pytest.mark.parametrize("channel", ["email", "events"])
def test_probes_arrive_and_a_rejected_account_is_held(channel: str, capsys: pytest.CaptureFixture[str]) -> None:
    size = ["--healthy=2", "--hanging=0", "--rejected=1", "--throttled=0", "--rows=20", "--probes=1"]
    code = accounts.main([f"--channel={channel}", "--deployment=run", "--json", *size])

    result = json.loads(capsys.readouterr().out.splitlines()[-1])
    for name in ("held_seconds", "longest_wait_seconds", "memory_mb", "threads"):
        assert result["ratios"][f"run_{channel}_{name}"] > 0
    assert result["targets"][f"run_{channel}_p99_seconds"] == {"at_most": 2}
    # A backlog this small usually runs out, and the p99 then counts as unmeasured.
    assert code == (1 if result["ratios"][f"run_{channel}_p99_seconds"] is None else 0)


@pytest.mark.parametrize(
    ("slowest", "waiting", "held_seconds", "is_met"),
    [
        ([9], 1, 45, True),
        ([9, 9], 1, 45, False),
        ([math.inf], 1, 45, False),
        ([], 0, 45, False),
        ([], 1, math.inf, False),
    ],
    ids=["one_late", "two_late", "undelivered", "drained", "never_held"],
)
def test_target_needs_every_probe_the_holds_and_a_backlog(
    slowest: list[float], waiting: int, held_seconds: float, is_met: bool
) -> None:
    p99 = accounts.compute_p99(slowest + [0.1] * 99, waiting=waiting, held_seconds=held_seconds)

    assert accounts.TARGETS["p99_seconds"].met(p99) is is_met
