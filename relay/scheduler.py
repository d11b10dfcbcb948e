"""Decides when each of the relay's jobs runs. All times are from ``time.monotonic()``.

A job runs when it is due, unless it is disabled, is backing off after an error, or is *skipped* because it has nothing
to do. Skipping only saves work, so it is always safe to resume a job.
"""

import math
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

from psycopg import Connection

from .backoff import ChannelBackoff
from .floors import ScanThrottle

_IDLE_JOB_SECONDS: Final = 1.0
"""The wait that shows that a job has no more work. If such a job was slow, it read dead rows, so it is throttled."""

Job = Callable[[Connection[Any]], float]
"""A function that the relay runs repeatedly. It returns the number of seconds to wait before its next run."""


@dataclass(eq=False, slots=True, kw_only=True)
class ScheduledJob:
    """A job and everything that determines its next run."""

    run: Job
    channel_name: str | None = None
    backoff: ChannelBackoff | None = None
    """The backoff that the job shares with the other jobs of its channel."""
    throttle: ScanThrottle | None = None
    is_enabled: bool = True
    due_at: float = 0.0
    skipped_until: float = 0.0

    @property
    def next_run_at(self) -> float:
        """The earliest time at which the job may run."""
        if not self.is_enabled:
            return math.inf
        retry_at = self.backoff.get_ready_at(self) if self.backoff else 0.0
        return max(self.due_at, retry_at, self.skipped_until)

    @property
    def is_skipped(self) -> bool:
        """Whether the job has been skipped, and has neither run nor been resumed since."""
        return self.skipped_until > 0

    @property
    def is_failing(self) -> bool:
        """Whether the latest run failed."""
        return self.backoff is not None and self.backoff.is_failing(self)

    def skip(self, seconds: float = math.inf) -> None:
        """Do not run the job until it is resumed or the given time has passed."""
        self.skipped_until = time.monotonic() + seconds

    def resume(self) -> None:
        """Run the job again whenever it is due."""
        self.skipped_until = 0.0

    def record_success(self, *, started_at: float, wait_seconds: float) -> None:
        """Schedule the next run, given the wait that the job returned."""
        now = time.monotonic()
        if self.throttle and wait_seconds >= _IDLE_JOB_SECONDS:
            wait_seconds = max(wait_seconds, self.throttle.record_scan(now - started_at))
        self.due_at = now + wait_seconds if wait_seconds else 0.0
        if self.backoff:
            self.backoff.record_success(self)
