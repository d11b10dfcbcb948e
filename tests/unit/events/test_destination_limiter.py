"""The share of a process's delivery threads that one destination may use."""

from unittest.mock import Mock

import pytest

from outbox_mail.errors import BusyError
from outbox_mail.outbox.limits.rate_limit_store import FULL_SHARE, LocalRateLimitStore
from outbox_mail.outbox.limits.rate_limiter import LimitGroup, RateLimiter
from outbox_mail.outbox.limits.rate_limits import RateLimits, SendLimit

ERP = LimitGroup(("erp",))
RARELY = RateLimits({"erp": SendLimit(0.001)})


def test_thread_is_available_again_after_one_release() -> None:
    limiter = RateLimiter(RateLimits(), LocalRateLimitStore(), {"erp": 1})
    slot = limiter.reserve_slot(ERP)
    limiter.release_slot(slot)
    limiter.release_slot(slot)

    limiter.reserve_slot(ERP)
    with pytest.raises(BusyError):
        limiter.reserve_slot(ERP)


def test_rate_slot_is_not_consumed_without_free_thread() -> None:
    store = LocalRateLimitStore()
    with pytest.raises(BusyError):
        RateLimiter(RARELY, store, {"erp": 0}).reserve_slot(ERP)

    RateLimiter(RARELY, store).reserve_slot(ERP)


def test_thread_is_not_consumed_without_rate_slot() -> None:
    store = LocalRateLimitStore()
    limiter, other = RateLimiter(RARELY, store, {"erp": 1}), RateLimiter(RARELY, store)
    slot = other.reserve_slot(ERP)
    with pytest.raises(BusyError):
        limiter.reserve_slot(ERP)
    other.release_slot(slot)

    limiter.reserve_slot(ERP)


def test_thread_is_not_consumed_by_an_error() -> None:
    limiter = RateLimiter(RARELY, LocalRateLimitStore(Mock(side_effect=[KeyError("a bug"), FULL_SHARE])), {"erp": 1})
    with pytest.raises(KeyError):
        limiter.reserve_slot(ERP)

    limiter.reserve_slot(ERP)
