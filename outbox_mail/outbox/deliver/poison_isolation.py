"""Decides when to deliver suspected poison messages, which are messages that were in flight during two crashes.

Such a message is delivered while only urgent messages run beside it, so another crash affects few others. The process
alternates between suspected and ordinary messages. The caller supplies the current time and handles locking.
"""

import math
from collections.abc import Hashable
from dataclasses import dataclass
from typing import Final

from outbox_mail.constants import Priority


@dataclass(slots=True)
class _IsolationPeriod:
    """A period in which a worker process sends suspected poison messages one at a time, after other sends finish."""

    started_at: float
    draining: set[Hashable]
    """The threads that were busy when the period started, and have not been idle since."""
    ends_at: float | None = None
    """The end of the period, or None while earlier deliveries are still finishing."""


class IsolationSchedule:
    """Tracks the deliveries in flight in one process, and decides when a suspected poison message may run alone."""

    def __init__(self, timeout_seconds: float) -> None:
        """Create a schedule that stops waiting for a delivery after ``timeout_seconds``."""
        self._timeout_seconds = timeout_seconds
        self.started_at: Final[dict[Hashable, float]] = {}
        """Maps each busy thread to the start time of its current delivery."""
        self._isolated_thread: Hashable | None = None
        self._period: _IsolationPeriod | None = None
        self._next_period_at = -math.inf

    @property
    def is_isolation_active(self) -> bool:
        """Whether the process is currently reserved for suspected poison messages."""
        return self._period is not None

    def finish_delivery(self, thread: Hashable) -> None:
        """Record that ``thread`` has finished its delivery and is now idle."""
        self.started_at.pop(thread, None)
        if self._period:
            self._period.draining.discard(thread)
        if thread == self._isolated_thread:
            self._isolated_thread = None

    def update_isolation_period(self, now: float, *, has_suspects: bool) -> None:
        """Switch between delivering ordinary messages and suspected poison messages, if it is time to do so."""
        if self._isolated_thread is not None:
            if now - self.started_at[self._isolated_thread] < self._timeout_seconds:
                return
            self._isolated_thread = None
        period = self._period
        if period and period.ends_at is not None and (not has_suspects or now >= period.ends_at):
            # Ordinary messages get as much time as the suspects had.
            self._period = None
            self._next_period_at = now + (now - period.started_at)
        if has_suspects and not self._period and now > self._next_period_at:
            self._period = _IsolationPeriod(now, draining=set(self.started_at))

    def try_start_isolated_delivery(self, thread: Hashable, now: float) -> bool:
        """Register the delivery of a suspected poison message on ``thread``. Return False if it cannot start yet."""
        if not self._period or self._isolated_thread is not None:
            return False
        # Later deliveries are urgent. Waiting for them too would let a stream of them starve the suspects.
        if any(now - self.started_at[each] < self._timeout_seconds for each in self._period.draining):
            return False
        if self._period.ends_at is None:
            # Suspects run for as long as draining took, so a slow destination is not drained once per suspect.
            self._period.ends_at = now + (now - self._period.started_at)
        self.started_at[thread] = now
        self._isolated_thread = thread
        return True

    def try_start_normal_delivery(self, thread: Hashable, now: float, priority: Priority) -> bool:
        """Register the delivery of an ordinary message on ``thread``. Return False if it cannot start yet."""
        if self._period and priority is not Priority.HIGH:
            return False
        self.started_at[thread] = now
        return True
