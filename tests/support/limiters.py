"""A rate limiter for tests that are not about limits."""

from outbox_mail.errors import Overload
from outbox_mail.outbox.limits.rate_limit_store import LocalRateLimitStore
from outbox_mail.outbox.limits.rate_limiter import RateLimiter
from outbox_mail.outbox.limits.rate_limits import RateLimits


class NoLimits(RateLimiter):
    """Lets every message through at once, even if a provider has requested a pause or signalled an overload."""

    def __init__(self) -> None:
        super().__init__(RateLimits(), LocalRateLimitStore())

    def pause(self, _provider: str, _seconds: float) -> None:
        """Ignore the pause."""

    def record_overload(self, _provider: str, _kind: Overload, _started_at: float, _pause_seconds: float = 0) -> None:
        """Ignore the overload."""
