"""The ``backlogs`` benchmark measures behind a real backlog, and reports no success without one."""

import json
import math
from contextlib import nullcontext
from unittest.mock import MagicMock, Mock

import pytest

from benchmarks import backlogs
from benchmarks.backlogs_deployment import Deployment

pytestmark = pytest.mark.release


def test_probe_arrives_while_the_backlog_waits(capsys: pytest.CaptureFixture[str]) -> None:
    size = ["--rows=20", "--probes=1", "--timeout=90"]
    code = backlogs.main(["--scenario=paused_template", "--deployment=run", "--json", *size])

    output = capsys.readouterr().out
    result = json.loads(output.splitlines()[-1])
    assert "20 of 20 rows still wait" in output
    assert result["ratios"]["run_paused_template_probe_seconds"] > 0
    assert result["targets"] == {"run_paused_template_probe_seconds": {"at_most": 2}}
    assert code == 0


@pytest.mark.parametrize("scenario", ["listed_recipient", "listed_recipient_limited"])
@pytest.mark.parametrize(
    ("newsletter_at", "receipt_at", "expected"),
    [(101, 102, 2), (102, 101, math.nan), (None, 101, math.nan), (101, None, math.inf)],
    ids=["in_order", "reversed", "no_newsletter", "no_receipt"],
)
def test_listed_recipient_times_the_receipt_after_its_newsletter(
    monkeypatch: pytest.MonkeyPatch, scenario: str, newsletter_at: int | None, receipt_at: int | None, expected: float
) -> None:
    arrivals = {"reader20@example.com": newsletter_at, "Reader20@example.com": receipt_at}
    journal = Mock(accepted=lambda: {name: at for name, at in arrivals.items() if at})
    connection = MagicMock()
    connection.execute().fetchall.return_value = [(19,)]
    deployment = Deployment(connection, {}, [journal], [], 0)
    monkeypatch.setattr(backlogs, "start_deployment", lambda *_, **__: nullcontext(deployment))
    monkeypatch.setattr(backlogs, "time", Mock(time=lambda: 100))
    monkeypatch.setattr("benchmarks.backlogs_deployment.enqueue", Mock())

    figures, targets = backlogs.measure([Mock()], ["run"], [scenario], backlogs.Size(rows=20, probes=1))

    key = f"run_{scenario}_probe_seconds"
    assert figures == {key: pytest.approx(expected, nan_ok=True)}
    assert targets[key].plain() == {"at_most": 3}


@pytest.mark.parametrize(
    ("delays", "waiting", "is_met"),
    [
        ([0.1, 0.2], 100, True),
        ([0.1, 3], 100, False),
        ([0.1, math.inf], 100, False),
        ([0.1, math.nan], 100, False),
        ([0.1, 0.2], 49, False),
    ],
    ids=["prompt", "one_late", "one_timed_out", "one_out_of_order", "drained"],
)
def test_target_needs_every_probe_and_a_backlog(delays: list[float], waiting: int, is_met: bool) -> None:
    slowest = backlogs.find_slowest(delays, waiting=waiting, rows=100)

    assert backlogs.TARGETS["probe_seconds"].met(slowest) is is_met
