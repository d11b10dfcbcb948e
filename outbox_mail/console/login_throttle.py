"""Rate limits for failed logins, per client address and per user."""

import time
from collections import Counter
from typing import Final

MAX_FAILURES: Final = 10
MAX_FAILURES_PER_USER: Final = 30
PERIOD_SECONDS: Final = 60
_MAX_NAME_LENGTH: Final = 100


class LoginThrottle:
    """An in-memory rate limiter for failed logins. Counts reset every minute. Not thread-safe.

    Failures are counted separately for each user name, because users behind a proxy share an IP address. Pass
    ``shared=True`` if all users have the same password, to count failures regardless of the user name.
    """

    def __init__(self, *, shared: bool = False) -> None:
        self._shared = shared
        self._failures: Counter[tuple[str, str]] = Counter()
        self._since = time.monotonic()

    def record_attempt(self, address: str, user: str) -> None:
        """Count a login attempt as failed. Call ``record_success()`` if the password turns out to be correct."""
        self._failures.update(self._build_counter_keys(address, user))

    def record_success(self, address: str, user: str) -> None:
        """Remove a successful login attempt from the failure counts."""
        self._failures.subtract(self._build_counter_keys(address, user))

    def is_address_blocked(self, address: str, user: str) -> bool:
        """Return whether this IP address has made too many failed login attempts for this user."""
        return self._get_failure_counts(address, user)[0] >= MAX_FAILURES

    def is_user_blocked(self, user: str) -> bool:
        """Return whether this user has too many failed login attempts from all IP addresses combined."""
        return bool(user) and self._get_failure_counts("", user)[1] >= MAX_FAILURES_PER_USER

    def _get_failure_counts(self, address: str, user: str) -> list[int]:
        if time.monotonic() - self._since >= PERIOD_SECONDS:
            self._failures.clear()
            self._since = time.monotonic()
        return [self._failures[key] for key in self._build_counter_keys(address, user)]

    def _build_counter_keys(self, address: str, user: str) -> list[tuple[str, str]]:
        user = user[:_MAX_NAME_LENGTH]
        return [(f"from {address}", "" if self._shared else user), ("from all", user)]
