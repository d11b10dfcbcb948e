"""Computes retry delays for the relay's jobs. This module performs no I/O and does not read the clock."""

import random
from collections.abc import Hashable
from typing import Final

BACKOFF_SECONDS: Final = 0.2
_PAUSE_FACTOR: Final = 4
"""After a job fails, its channel is paused for the duration of the failed run multiplied by this factor.

Failing jobs can therefore use at most a fifth of the relay's time.
"""


def compute_backoff_seconds(earlier: int, first_seconds: float, max_seconds: float) -> float:
    """Return a retry delay in seconds, using exponential backoff with jitter."""
    seconds: float = min(max_seconds, first_seconds * 2 ** min(earlier, 30))
    return seconds * random.uniform(0.5, 1)  # noqa: S311 - jitter, not a secret


class ChannelBackoff:
    """Decides when the relay may retry the failed jobs of one channel (email or events).

    Each job has a separate backoff, so a failing cleanup job does not stop publishing. Because all channels share
    one thread, a failure also pauses the whole channel for a time proportional to the duration of the failed run.
    """

    def __init__(self, max_seconds: float) -> None:
        self._max_seconds = max_seconds
        self._failures: dict[Hashable, int] = {}
        self._retry_at: dict[Hashable, float] = {}
        self._resume_at = 0.0

    def get_ready_at(self, job: Hashable) -> float:
        """Return the earliest time at which ``job`` may run."""
        return max(self._resume_at, self._retry_at.get(job, 0.0))

    def is_failing(self, job: Hashable) -> bool:
        """Return whether the latest run of ``job`` failed."""
        return job in self._failures

    def record_success(self, job: Hashable) -> None:
        """Reset the backoff of ``job``."""
        self._failures.pop(job, None)

    def record_failure(self, job: Hashable, *, started_at: float, now: float) -> float:
        """Record that the job failed and briefly pause its channel. Return the seconds until the job is retried."""
        earlier = self._failures.get(job, 0)
        self._failures[job] = earlier + 1
        self._resume_at = now + min(self._max_seconds, _PAUSE_FACTOR * (now - started_at))
        # Counted from the end of the pause, so that the channel's other jobs run first.
        self._retry_at[job] = self._resume_at + compute_backoff_seconds(earlier, BACKOFF_SECONDS, self._max_seconds)
        return self._retry_at[job] - now
