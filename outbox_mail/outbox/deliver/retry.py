"""The retry schedule and its jitter."""

from __future__ import annotations

import random
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class RetryPolicy:
    """How often and how long after. The last entry of the schedule repeats when more attempts are allowed.

    ``jitter`` is the share by which a delay is lengthened at random, at most: 0.2 spreads 30 s over 30 to 36 s. Delays
    are never shortened, so that what a provider asked for is kept.
    """

    max_attempts: int = 5
    schedule_seconds: tuple[float, ...] = (30.0, 120.0, 600.0, 1800.0)
    jitter: float = 0.2
    operator_delay_seconds: float = 60.0
    """How long a message waits that was given back because of an operator's fault."""
    max_retry_after_seconds: float = 3600.0
    """A provider's wish for a longer pause is cut to this."""

    def spread(self, seconds: float) -> float:
        """Lengthen a delay by jitter."""
        return seconds * random.uniform(1, 1 + self.jitter)  # noqa: S311 - spreading, not secrecy

    def wait_seconds(self, retry_after_seconds: float | None = None, *, tries: int = 1) -> float:
        """How long a message waits that was given back through no fault of its own, before jitter.

        ``tries`` lengthens it as failed attempts would.
        """
        scheduled = self.schedule_seconds[min(max(tries, 1), len(self.schedule_seconds)) - 1]
        return max(scheduled, min(retry_after_seconds or 0.0, self.max_retry_after_seconds))
