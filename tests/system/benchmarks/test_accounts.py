"""The ``accounts`` benchmark delivers its probes beside broken accounts, and reports no success without them."""

import json
import math

import pytest

from benchmarks import accounts
from outbox_mail.testing.waiting import wait_until

pytestmark = pytest.mark.release


@pytest.mark.parametrize("channel", ["email", "events"])
@pytest.mark.release
def test_probes_arrive_and_a_rejected_account_is_held(channel: str) -> None:
    size = accounts.Size(healthy=2, hanging=0, rejected=1, throttled=0, rows=20, probes=1)

    figures = accounts.measure_case("broken", "run", channel, size)

    for name in ("held_seconds", "longest_wait_seconds", "memory_mb", "threads"):
        assert 0 < figures[name] < math.inf


@pytest.mark.parametrize("channel", ["email", "events"])
@pytest.mark.release
def test_probes_arrive_beside_a_hanging_host(channel: str) -> None:
    assert 0 < accounts.measure_hanging_host("run", channel, accounts.Size(stranded=30, probes=3)) < math.inf


@pytest.mark.parametrize(("channel", "table"), [("email", "email_messages"), ("events", "outbox_event_deliveries")])
def test_only_the_campaign_uses_the_shared_provider(channel: str, table: str) -> None:
    size = accounts.Size(healthy=1, hanging=0, rejected=0, throttled=0, rows=5, probes=1)
    with accounts.start_deployment("run", channel, is_shared=True) as deployment:
        accounts.Case(deployment, channel, size, is_shared=True).measure()
        unsent = f"SELECT count(*) FROM {table} WHERE status <> 'SENT'"
        wait_until(lambda: not deployment.read_number(unsent), 90, "the campaign")

        shared = deployment.connection.execute(f"SELECT account FROM {table} WHERE provider = 'shared'".encode())
        assert shared.fetchall() == [("bulk",)] * 5


@pytest.mark.parametrize(
    ("broken", "healthy", "worst", "code"), [(20, 100, 0.2, 0), (math.nan, 100, None, 1), (20, 0, None, 1)]
)
def test_campaign_ratio_is_the_worst_of_the_deployments(broken, healthy, worst, code, monkeypatch, capsys):
    rates = {
        "run": {"broken": 80, "healthy": 100, "shared": 200},
        "celery": {"broken": broken, "healthy": healthy, "shared": 200},
    }
    warm_ups = {}

    def measure_case(case, deployment, _channel, _size, warm_up_seconds=0):
        warm_ups[case] = warm_up_seconds
        return dict.fromkeys(accounts.TARGETS, 1) | {"held_seconds": 45, "campaign_per_second": rates[deployment][case]}

    monkeypatch.setattr(accounts, "measure_case", measure_case)

    assert accounts.main(["--case=campaign", "--channel=email", "--probes=1", "--json"]) == code
    figures = json.loads(capsys.readouterr().out.splitlines()[-1])["ratios"]
    assert figures["run_email_campaign_ratio"] == 0.8
    assert figures["run_email_shared_ratio"] == 0.5
    assert figures["campaign_ratio"] == worst
    assert warm_ups == {"broken": 0, "healthy": 45, "shared": 45}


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
