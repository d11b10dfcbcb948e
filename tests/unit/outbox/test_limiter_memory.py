"""A denied slot leaves nothing for the garbage collector, which runs rarely in a worker."""

import gc
import weakref

from outbox_mail.errors import BusyError
from outbox_mail.outbox.limits.rate_limit_store import LocalRateLimitStore
from outbox_mail.outbox.limits.rate_limiter import LimitGroup, RateLimiter
from outbox_mail.outbox.limits.rate_limits import RateLimits


def test_denied_slot_creates_no_reference_cycle() -> None:
    limiter = RateLimiter(RateLimits({}), LocalRateLimitStore(), {"main": 0})
    gc.disable()
    try:
        try:
            limiter.reserve_slot(LimitGroup(("main",)))
        except BusyError as busy:
            reference = weakref.ref(busy)
        assert reference() is None
    finally:
        gc.enable()
