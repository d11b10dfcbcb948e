"""The demo's final check detects every kind of email delivery error."""

from collections import Counter
from uuid import UUID, uuid4

import pytest

from examples.demo.email_checks import Row, check_emails, count_unfinished
from examples.demo.expectations import Expectation, FinalState

SENT = Row("SENT", 0, None, None)
REFUSED = Row("FAILED", 1, "smtp_550", "5.1.1 no such user")


def verdict(
    promise: Expectation, row: Row | None, accepted: int, *, allowed: int = 0, others: dict[UUID, int] | None = None
) -> list[str]:
    rows = {} if row is None else {promise.id: row}
    counts = Counter({promise.id: accepted} if accepted else {}) + Counter(others or {})
    outcome = check_emails([promise], rows, counts, copies_allowed=allowed)
    assert outcome.ok is not bool(outcome.problems)
    assert outcome.as_json()["ok"] is outcome.ok
    return outcome.problems


def sent(*, after_retry: bool = False) -> Expectation:
    return Expectation(uuid4(), "order confirmed", after_retry=after_retry)


def refused() -> Expectation:
    return Expectation(uuid4(), "refused", FinalState.FAILED, "smtp_550")


def rolled_back() -> Expectation:
    return Expectation(uuid4(), "rolled back", FinalState.ROLLED_BACK)


def test_expected_outcomes_pass() -> None:
    expectations = [sent(), sent(after_retry=True), refused(), rolled_back()]
    rows = {expectations[0].id: SENT, expectations[1].id: Row("SENT", 2, None, None), expectations[2].id: REFUSED}
    outcome = check_emails(expectations, rows, Counter([expectations[0].id, expectations[1].id]), copies_allowed=0)
    assert outcome.ok
    assert outcome.sent == 2
    assert outcome.failed == 1
    assert outcome.rolled_back == 1
    assert outcome.accepted == 2
    assert outcome.copies == 0


@pytest.mark.parametrize(
    ("promise", "row", "accepted", "complaint"),
    [
        (sent(), None, 0, "row is missing"),
        (sent(), SENT, 0, "never accepted it"),
        (sent(), Row("PENDING", 0, None, None), 0, "is PENDING"),
        (sent(), Row("PENDING", 0, None, None), 1, "is PENDING"),
        (sent(), REFUSED, 0, "is FAILED (smtp_550"),
        (sent(after_retry=True), SENT, 1, "was not retried"),
        (refused(), SENT, 1, "is SENT"),
        (refused(), REFUSED, 1, "the SMTP server accepted it"),
        (refused(), Row("FAILED", 5, "timeout", "too late"), 0, "failed with timeout"),
        (refused(), Row("FAILED", 1, "smtp_550", ""), 0, "failed with smtp_550"),
        (rolled_back(), SENT, 0, "rolled back"),
        (rolled_back(), None, 1, "rolled back"),
    ],
)
def test_each_unmet_expectation_is_reported(
    promise: Expectation, row: Row | None, accepted: int, complaint: str
) -> None:
    problems = verdict(promise, row, accepted)
    assert len(problems) == 1
    assert complaint in problems[0]
    assert str(promise.id) in problems[0]


def test_duplicate_is_reported_unless_worker_was_killed() -> None:
    assert verdict(sent(), SENT, 2) == ["duplicate emails: 1, allowed: 0"]
    assert verdict(sent(), SENT, 2, allowed=1) == []


def test_unexpected_email_is_reported() -> None:
    stranger = uuid4()
    assert verdict(sent(), SENT, 1, others={stranger: 1}) == [f"{stranger}: was sent unexpectedly"]


def test_pending_and_sending_are_unfinished_but_rolled_back_is_not() -> None:
    expectations = [sent(), sent(), sent(), refused(), rolled_back()]
    rows = {
        expectations[0].id: SENT,
        expectations[1].id: Row("SENDING", 0, None, None),
        expectations[3].id: REFUSED,
    }
    assert count_unfinished(expectations, rows) == 2
