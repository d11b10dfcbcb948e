"""Parsing of rate limits and their enforcement within one process."""

import math
import threading
import time
from bisect import bisect_left
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from outbox_mail.errors import BusyError, ConfigurationError
from outbox_mail.outbox.limits.rate_limit_store import FULL_SHARE, LimitShare, LocalRateLimitStore, compute_next_slot
from outbox_mail.outbox.limits.rate_limiter import LimitGroup, RateLimiter
from outbox_mail.outbox.limits.rate_limits import RateLimits, SendLimit, parse_domain_limits, parse_send_limit

RARELY = 0.001


def make_limiter(limits: RateLimits, share: LimitShare = FULL_SHARE) -> RateLimiter:
    return RateLimiter(limits, LocalRateLimitStore(lambda _: share))


BAD: dict[str, list[Any]] = {
    "rate_per_second": [0, -1, True, "50", math.nan, math.inf, 1e9, []],
    "concurrency": [0, -1, True, 2.5, "20", 10**9],
    "rate_counts": ["recipient", [], {}, 1],
}
NO_DOMAINS = ["Gmail.com", "gmail", "münchen.de", "a@b.de", "*.de", "", "a\n"]


def test_limit_is_parsed_and_optional() -> None:
    assert parse_send_limit({"url": "ses://"}, "providers.ses") is None
    assert parse_send_limit({"rate_per_second": 50, "concurrency": 20, "url": "x"}, "providers.ses") == SendLimit(
        50.0, 20
    )
    assert parse_send_limit({"rate_per_second": 14, "rate_counts": "recipients"}, "x") == SendLimit(
        14.0, rate_counts="recipients"
    )


@pytest.mark.parametrize(("key", "value"), [(key, value) for key, values in BAD.items() for value in values])
def test_invalid_limit_error_names_location_and_key(key: str, value: Any) -> None:
    with pytest.raises(ConfigurationError, match=rf"providers\.ses: {key}: "):
        parse_send_limit({"rate_per_second": 1, key: value}, "providers.ses")


def test_rate_unit_without_rate_is_rejected() -> None:
    with pytest.raises(ConfigurationError, match="rate_per_second"):
        parse_send_limit({"rate_counts": "recipients", "concurrency": 1}, "providers.ses")


def test_recipient_domains_have_limits_of_their_own() -> None:
    assert parse_domain_limits({"gmail.com": {"rate_per_second": 20}, "xn--mnchen-3ya.de": {"concurrency": 2}}) == {
        "gmail.com": SendLimit(20.0),
        "xn--mnchen-3ya.de": SendLimit(concurrency=2),
    }


@pytest.mark.parametrize(
    "tables",
    [
        [],
        "gmail.com",
        {"gmail.com": 20},
        {"gmail.com": {}},
        {"gmail.com": {"rate": 20}},
        {"gmail.com": {"rate_per_second": 20, "url": "x"}},
        *({name: {"rate_per_second": 20}} for name in NO_DOMAINS),
    ],
)
def test_recipient_domain_that_can_match_nothing_is_rejected(tables: Any) -> None:
    with pytest.raises(ConfigurationError, match="recipient_domains"):
        parse_domain_limits(tables)


@given(st.integers(1, 200), st.lists(st.tuples(st.floats(0, 2), st.integers(1, 300)), min_size=1, max_size=5))
def test_rate_is_never_exceeded_in_any_second(rate: int, backlogs: list[tuple[float, int]]) -> None:
    now = free_at = 0.0
    slots: list[float] = []
    for pause, count in backlogs:
        now += pause
        for _ in range(count):
            slot, free_at = compute_next_slot(now, free_at, SendLimit(rate).compute_interval_seconds(1))
            assert slot >= max([now, *slots[-1:]])
            slots.append(slot)

    assert max(bisect_left(slots, slot + 1) - first for first, slot in enumerate(slots)) <= rate


@given(st.floats(0.1, 1000), st.integers(2, 300))
def test_saturated_limiter_reaches_nearly_full_rate(rate: float, count: int) -> None:
    free_at = slot = 0.0
    for _ in range(count):
        slot, free_at = compute_next_slot(0.0, free_at, SendLimit(rate).compute_interval_seconds(1))

    assert slot <= (count - 1) / rate / 0.95


@given(st.integers(1, 50), st.integers(1, 200))
def test_shares_of_a_limit_are_never_more_than_the_limit(of: int, limit: int) -> None:
    shares = [LimitShare(rank, of) for rank in range(of)]

    assert sum(share.compute_local_concurrency(limit) for share in shares) == limit


def test_rate_limit_affects_only_its_provider() -> None:
    limiter = make_limiter(RateLimits(providers={"ses": SendLimit(RARELY)}))

    with (
        limiter.acquire_slot("ses", ["example.com"], timeout_seconds=0),
        pytest.raises(BusyError) as caught,
        limiter.acquire_slot("ses", ["example.com"], timeout_seconds=1),
    ):
        pass
    assert caught.value.domain is None
    assert 900 < caught.value.retry_after_seconds < 1100
    for _ in range(100):
        with limiter.acquire_slot("postmark", ["example.com"], timeout_seconds=0):
            pass


def test_domain_limit_applies_across_providers() -> None:
    limiter = make_limiter(RateLimits(domains={"gmail.com": SendLimit(RARELY)}))
    with limiter.acquire_slot("ses", ["example.com", "gmail.com", "gmail.com"], timeout_seconds=0):
        pass

    with pytest.raises(BusyError) as caught, limiter.acquire_slot("postmark", ["gmail.com"], timeout_seconds=0):
        pass
    assert caught.value.domain == "gmail.com"
    with limiter.acquire_slot("ses", ["example.com"], timeout_seconds=0):
        pass


def test_denial_by_one_limit_does_not_consume_another() -> None:
    limits = RateLimits(providers={"ses": SendLimit(RARELY)}, domains={"gmail.com": SendLimit(concurrency=1)})
    limiter = make_limiter(limits)

    with (
        limiter.acquire_slot("postmark", ["gmail.com"], timeout_seconds=0),
        pytest.raises(BusyError),
        limiter.acquire_slot("ses", ["gmail.com"], timeout_seconds=0),
    ):
        pass
    with limiter.acquire_slot("ses", ["gmail.com"], timeout_seconds=0):
        pass


def test_released_slot_goes_to_waiting_thread() -> None:
    limiter = make_limiter(RateLimits(providers={"ses": SendLimit(concurrency=1)}))
    slot = limiter.acquire_slot("ses", [], timeout_seconds=0)
    slot.__enter__()
    entered = threading.Event()

    def wait() -> None:
        with limiter.acquire_slot("ses", [], timeout_seconds=30):
            entered.set()

    thread = threading.Thread(target=wait)
    thread.start()
    with pytest.raises(BusyError), limiter.acquire_slot("ses", [], timeout_seconds=0.01):
        pass
    slot.__exit__(None, None, None)
    assert entered.wait(30)
    thread.join(30)


def test_recipient_rate_counts_each_recipient() -> None:
    limiter = make_limiter(RateLimits(providers={"ses": SendLimit(RARELY, rate_counts="recipients")}))
    with limiter.acquire_slot("ses", ["a.de", "a.de", "b.de"], timeout_seconds=0):
        pass

    with pytest.raises(BusyError) as caught, limiter.acquire_slot("ses", ["a.de"], timeout_seconds=0):
        pass
    assert 2900 < caught.value.retry_after_seconds < 3300


def test_provider_pause_is_honoured() -> None:
    limiter = make_limiter(RateLimits(providers={"ses": SendLimit(concurrency=5)}))
    began_at = time.monotonic()
    limiter.pause("ses", 3600)
    limiter.pause("resend", 3600)

    with pytest.raises(BusyError) as caught, limiter.acquire_slot("ses", [], timeout_seconds=0):
        pass
    assert 3600 - (time.monotonic() - began_at) <= caught.value.retry_after_seconds <= 3600
    with pytest.raises(BusyError) as caught, limiter.acquire_slot("resend", [], timeout_seconds=1):
        pass
    assert caught.value.pace_per_second is None


def test_shared_limit_is_divided_between_processes() -> None:
    limits = RateLimits(providers={"ses": SendLimit(RARELY), "smtp": SendLimit(concurrency=3)})
    limiter = make_limiter(limits, LimitShare(3, 4))
    with limiter.acquire_slot("ses", [], timeout_seconds=0):
        pass

    with pytest.raises(BusyError) as caught, limiter.acquire_slot("ses", [], timeout_seconds=0):
        pass
    assert 3900 < caught.value.retry_after_seconds < 4400
    with pytest.raises(BusyError), limiter.acquire_slot("smtp", [], timeout_seconds=0):
        pass


@pytest.mark.parametrize("limit", [SendLimit(RARELY), SendLimit(concurrency=1)])
def test_busy_error_tells_a_rate_limit_from_a_concurrency_limit(limit: SendLimit) -> None:
    limiter = make_limiter(RateLimits(providers={"ses": limit}))
    limiter.reserve_slot(LimitGroup(("ses",)))

    with pytest.raises(BusyError) as caught:
        limiter.reserve_slot(LimitGroup(("ses",)))

    assert caught.value.pace_per_second is not None
    assert caught.value.guessed is (limit.concurrency is not None)


@pytest.mark.parametrize("share", [FULL_SHARE, LimitShare(0, 4)])
def test_only_an_unused_slot_is_refunded(share: LimitShare) -> None:
    limiter, group = make_limiter(RateLimits({"ses": SendLimit(RARELY, concurrency=4)}), share), LimitGroup(("ses",))
    limiter.release_slot(limiter.reserve_slot(group))

    slot = limiter.reserve_slot(group)
    with limiter.acquire_slot("ses", [], timeout_seconds=0, reserved=slot):
        pass
    limiter.release_slot(slot)

    with pytest.raises(BusyError):
        limiter.reserve_slot(group)


def test_failover_counts_against_the_threads_of_the_fallback() -> None:
    limiter = RateLimiter(RateLimits(), LocalRateLimitStore(lambda _: FULL_SHARE), {"ses": 2, "smtp": 1})
    first, second = (limiter.reserve_slot(LimitGroup(("ses", "smtp"))) for _ in range(2))

    with (
        limiter.acquire_slot("smtp", [], timeout_seconds=0, reserved=first),
        pytest.raises(BusyError),
        limiter.acquire_slot("smtp", [], timeout_seconds=0, reserved=second),
    ):
        pass

    assert limiter.reserve_slot(LimitGroup(("smtp",))).provider == "smtp"


def test_reservation_counts_each_recipient() -> None:
    limiter = make_limiter(RateLimits(providers={"ses": SendLimit(RARELY, rate_counts="recipients")}))
    limiter.reserve_slot(limiter.make_group(["ses"], ["a.de", "a.de", "b.de"]))

    with pytest.raises(BusyError) as caught:
        limiter.reserve_slot(limiter.make_group(["ses"], ["a.de"]))
    assert 2900 < caught.value.retry_after_seconds < 3300
