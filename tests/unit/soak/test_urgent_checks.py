"""The soak test's check of the promise for urgent email, on made-up times."""

from uuid import UUID

import pytest

from tests.support.soak.email_checks import EmailSummary
from tests.support.soak.faults.catalog import FAULTS
from tests.support.soak.report import Report
from tests.support.soak.urgent_checks import (
    FAILING_WORKER_LIMIT_SECONDS,
    NORMAL_LIMIT_SECONDS,
    UrgentEmail,
    combine_limits,
    measure_delays,
)

COMMITTED_AT = 100.0


def build_email(delay_seconds: float, *, number: int = 1, lease_expired: bool = False) -> UrgentEmail:
    """Return an email that started sending ``delay_seconds`` after its commit."""
    return UrgentEmail(
        id=UUID(int=number),
        committed_at=COMMITTED_AT,
        started_at=COMMITTED_AT + delay_seconds,
        lease_expired=lease_expired,
    )


def test_delay_at_the_limit_is_accepted() -> None:
    assert measure_delays([build_email(2.5)], limit_seconds=2.5).find_violations() == []


def test_violation_names_the_worst_email() -> None:
    emails = [build_email(3, number=1), build_email(4, number=2), build_email(0.1, number=3)]

    violations = measure_delays(emails, limit_seconds=2.5).find_violations()

    assert violations == [f"urgent email {UUID(int=2)} waited 4.00 s (limit 2.5 s)"]


@pytest.mark.parametrize(
    ("delay_seconds", "killed_at", "is_violation"),
    [
        pytest.param(20, COMMITTED_AT + 1, False, id="waiting at the kill"),
        pytest.param(21, COMMITTED_AT + 1, True, id="waiting at the kill and late"),
        pytest.param(3, COMMITTED_AT - 1, True, id="committed after the kill"),
        pytest.param(3, COMMITTED_AT + 4, True, id="started before the kill"),
    ],
)
def test_kill_extends_the_limit_only_for_waiting_email(
    delay_seconds: float, killed_at: float, is_violation: bool
) -> None:
    delays = measure_delays([build_email(delay_seconds)], limit_seconds=2, kill_times=[killed_at])

    assert bool(delays.find_violations()) is is_violation


def test_email_that_waited_for_its_lease_is_reported_separately() -> None:
    delays = measure_delays([build_email(60, lease_expired=True)], limit_seconds=2, kill_times=[COMMITTED_AT + 1])

    assert delays.find_violations() == []
    assert delays.after_lease.seconds == 60


@pytest.mark.parametrize("kill_times", [[], [COMMITTED_AT + 1]])
def test_fault_without_a_limit_allows_any_delay(kill_times: list[float]) -> None:
    assert measure_delays([build_email(60)], limit_seconds=None, kill_times=kill_times).find_violations() == []


def test_concurrent_faults_have_the_weakest_limit() -> None:
    assert combine_limits([2, 20]) == 20
    assert combine_limits([2, None]) is None


@pytest.mark.parametrize(
    ("name", "limit_seconds"),
    [
        ("receivers all hang during a backlog", NORMAL_LIMIT_SECONDS),
        ("SMTP throttles to 35 a second", NORMAL_LIMIT_SECONDS),
        ("API: 503", NORMAL_LIMIT_SECONDS),
        ("worker killed", NORMAL_LIMIT_SECONDS),
        ("worker loses PostgreSQL and keeps Redis", FAILING_WORKER_LIMIT_SECONDS),
        ("SMTP server down", None),
        ("PostgreSQL read-only", None),
    ],
)
def test_fault_declares_its_limit(name: str, limit_seconds: float | None) -> None:
    [fault] = [fault for fault in FAULTS if fault.name == name]

    assert fault.urgent_limit_seconds == limit_seconds


def test_report_has_the_worst_delays_of_each_fault() -> None:
    runs = [
        measure_delays([build_email(1.5), build_email(13, lease_expired=True)], limit_seconds=2),
        measure_delays([build_email(0.5)], limit_seconds=2),
    ]

    report = Report(7, 1.0, [], EmailSummary(), urgent={"worker killed": runs})

    assert report.as_json()["urgent"]["worker killed"] == {
        "emails": 3,
        "limit_seconds": 2,
        "worst_seconds": 1.5,
        "worst_at_kill_seconds": None,
        "worst_after_lease_seconds": 13,
    }
    assert "| worker killed | 3 | 2.00 s | 1.50 s | - | 13.00 s |" in report.format_text()
