"""The order in which the byte budget admits and resumes messages."""

from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from uuid import uuid4

import pytest

from outbox_mail.constants import Priority
from outbox_mail.outbox.limits.byte_budget import BudgetExceededError, BudgetRequest, ByteBudget


def make_request(second: int, size_bytes: int, priority: Priority = Priority.NORMAL) -> BudgetRequest:
    return BudgetRequest(priority, datetime.fromtimestamp(second, UTC), uuid4(), 1, size_bytes)


def test_newer_request_passes_only_if_it_leaves_room_or_is_more_urgent() -> None:
    budget = ByteBudget(100)
    budget.add_waiting(make_request(1, 80))

    with pytest.raises(BudgetExceededError):
        budget.reserve(make_request(2, 21))
    budget.reserve(small := make_request(2, 20))
    budget.release(small.key)
    budget.reserve(make_request(2, 100, Priority.HIGH))


def test_room_is_not_kept_for_a_message_that_never_returns() -> None:
    now = 0.0
    budget = ByteBudget(100, clock=lambda: now)
    lost, second = make_request(1, 100), make_request(2, 100)
    budget.add_waiting(second)
    budget.add_waiting(lost)

    assert list(budget.resume_waiting(lambda _: True)) == [lost]
    assert list(budget.resume_waiting(lambda _: True)) == []
    now = 60.0
    assert list(budget.resume_waiting(lambda _: True)) == [second]


def test_delay_grows_with_the_backlog_up_to_a_limit() -> None:
    budget, delays = ByteBudget(100), []
    for count in (1, 5000, 5000):
        for _ in range(count):
            budget.add_waiting(make_request(1, 100))
        with pytest.raises(BudgetExceededError) as refused:
            budget.reserve(make_request(2, 100))
        delays.append(refused.value.delay_seconds)

    assert delays == pytest.approx([5.1, 305, 305])


def test_reservation_belongs_to_a_claim_and_not_to_a_thread() -> None:
    budget, first = ByteBudget(100), make_request(1, 60)
    budget.reserve(first)
    budget.reserve(first._replace(size_bytes=70))
    again = first._replace(claims=2)

    budget.release(again.key)
    with pytest.raises(BudgetExceededError):
        budget.reserve(again)

    with ThreadPoolExecutor(1) as other_thread:
        other_thread.submit(budget.release, first.key).result()
    budget.reserve(again)
