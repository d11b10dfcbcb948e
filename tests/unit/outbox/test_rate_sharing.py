"""Processes that share a rate each get their part of it, however quickly each of them asks."""

import heapq
import itertools
from types import SimpleNamespace

import pytest

from outbox_mail.constants import Priority
from outbox_mail.errors import BusyError
from outbox_mail.outbox.limits import rate_limit_store, rate_limiter
from outbox_mail.outbox.limits.rate_limit_store import LocalRateLimitStore
from outbox_mail.outbox.limits.rate_limiter import LimitGroup, RateLimiter
from outbox_mail.outbox.limits.rate_limits import RateLimits, SendLimit

SLOTS = 200
LATENCY_STEP_SECONDS = 0.0005


def compete(monkeypatch: pytest.MonkeyPatch, rate_per_second: float, priorities: list[Priority]) -> list[int]:
    """Let processes with endless backlogs share a rate on a fake clock, and return the winner of each slot.

    Each process is half a millisecond further from the store than the one before it.
    """
    clock = SimpleNamespace(now=1000.0)
    for module in (rate_limiter, rate_limit_store):
        monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: clock.now))
    store, limits = LocalRateLimitStore(), RateLimits({"ses": SendLimit(rate_per_second)})
    limiters = [RateLimiter(limits, store) for _ in priorities]
    requests = [(clock.now, number) for number in range(len(priorities))]
    winners: list[int] = []
    while len(winners) < SLOTS:
        clock.now, number = heapq.heappop(requests)
        delay_seconds = (number + 1) * LATENCY_STEP_SECONDS
        try:
            limiters[number].reserve_slot(LimitGroup(("ses",)), priorities[number])
        except BusyError as busy:
            # A worker's queue asks at least twice a second.
            delay_seconds += min(busy.retry_after_seconds, 0.5)
        else:
            winners.append(number)
        heapq.heappush(requests, (clock.now + delay_seconds, number))
    return winners


@pytest.mark.parametrize("processes", [2, 4])
@pytest.mark.parametrize("rate_per_second", [1, 5, 14, 50])
@pytest.mark.parametrize("priority", list(Priority))
def test_no_process_is_left_without_slots(monkeypatch, priority, rate_per_second, processes):
    winners = compete(monkeypatch, rate_per_second, [priority] * processes)

    for number in range(processes):
        own_slots = [-1, *(slot for slot, winner in enumerate(winners) if winner == number), SLOTS]
        longest_gap = max(later - earlier for earlier, later in itertools.pairwise(own_slots))
        # The limit is a second of slots, or three rounds of all processes at a low rate.
        assert longest_gap <= max(rate_per_second, 3 * processes)


@pytest.mark.parametrize(("lower", "higher"), [(Priority.NORMAL, Priority.HIGH), (Priority.BULK, Priority.NORMAL)])
@pytest.mark.parametrize("rate_per_second", [1, 14, 50])
def test_long_wait_does_not_outrank_a_higher_priority(monkeypatch, rate_per_second, lower, higher):
    winners = compete(monkeypatch, rate_per_second, [lower, higher])

    # At the start, both can reserve the slots that lie within their leads.
    assert set(winners[10:]) == {1}
