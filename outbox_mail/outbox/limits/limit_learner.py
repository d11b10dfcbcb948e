"""Collects a process's observations of a provider, and merges them into the learned limit that all workers share.

The sender threads do the reporting. ``_report_lock`` allows one report at a time, and is held during the call to the
store. ``_feedback_lock`` guards the unreported observations and is never held during I/O, so other threads can add to
them meanwhile. A thread that needs both takes ``_report_lock`` first. The estimate is immutable, and is read without a
lock.
"""

import math
import threading
import time
from functools import partial
from typing import Final

from outbox_mail.constants import Priority
from outbox_mail.errors import Overload
from outbox_mail.outbox.limits.rate_limit_store import AppliedLimit, LocalRateLimitStore
from outbox_mail.outbox.policy.adaptive_limit import Estimate, Feedback, apply_feedback

_REPORT_SECONDS: Final = 0.1
_LONGEST_URGENT_INTERVAL_SECONDS: Final = 1.0
_YIELD_SECONDS: Final = 1.5
"""The time after a refusal in which a process that shares no store leaves one connection to the other processes."""


class LimitLearner:
    """Learns one provider's rate or concurrency. It uses the store only while it knows a limit. Thread-safe."""

    def __init__(self, provider: str, kind: Overload, store: LocalRateLimitStore) -> None:
        self._key = f"{provider}:learned_{kind.name.lower()}"
        self._kind, self._store = kind, store
        self._feedback_lock, self._report_lock = threading.Lock(), threading.Lock()
        self._feedback = Feedback()
        self._estimate: Estimate | None = None
        self._limited_since = self._reported_at = self._refused_at = -math.inf

    @property
    def value(self) -> float | None:
        """The limit as of the latest report, or None if there is none."""
        estimate = self._estimate
        if estimate is None or estimate.is_expired(time.monotonic()):
            return None
        return estimate.value

    def is_exhausted(self, started_at: float) -> bool:
        """Return whether the provider was accepting nothing when a send began, although the limit is down to 1."""
        estimate = self._estimate
        return estimate is not None and estimate.is_exhausted(started_at)

    def find_limit(self, priority: int) -> AppliedLimit | None:
        """Return the limit for a message, or None if there is none."""
        if self._estimate is None:
            return None
        self._report_if_due()
        value = self.value
        if value is None:
            return None
        if self._kind is Overload.CONCURRENCY:
            is_yielding = not self._store.is_shared and time.monotonic() - self._refused_at < _YIELD_SECONDS
            if is_yielding and priority != Priority.HIGH:
                value = max(1, value - 1)
            return AppliedLimit(self._key, None, 0.0, round(value), is_learned=True)
        if priority == Priority.HIGH and 1 / value > _LONGEST_URGENT_INTERVAL_SECONDS:
            return AppliedLimit(f"{self._key}:urgent", None, _LONGEST_URGENT_INTERVAL_SECONDS, is_learned=True)
        return AppliedLimit(self._key, None, 1 / value, is_learned=True)

    def record_wait(self, limit: AppliedLimit) -> None:
        """Note that ``limit`` held a message back, if it came from this learner."""
        if limit.key.startswith(self._key):
            with self._feedback_lock:
                self._feedback = self._feedback._replace(was_held_back=True)

    def record_acceptance(self, started_at: float) -> None:
        """Note that the provider accepted a send that began at the monotonic time ``started_at``."""
        # The first refusal may be being reported, and the sends that succeed meanwhile count towards its limit.
        if self._estimate is None and not self._report_lock.locked():
            return
        with self._feedback_lock:
            feedback = self._feedback._replace(has_accepted=True)
            if started_at <= self._limited_since:
                feedback = feedback._replace(accepted_without_limit=feedback.accepted_without_limit + 1)
            self._feedback = feedback
        self._report_if_due()

    def record_full_window(self) -> None:
        """Note that an accepted send used the last request of the provider's current window."""
        with self._feedback_lock:
            self._feedback = self._feedback._replace(has_filled_window=True)

    def record_refusal(self, started_at: float, pause_seconds: float, recently_accepted: float) -> None:
        """Lower the limit for all workers. If there is none yet, it starts at ``recently_accepted``."""
        # Unlike an acceptance, a refusal waits for the lock, so that it is applied before this thread sends again.
        with self._report_lock:
            with self._feedback_lock:
                feedback = self._feedback._replace(refused=1, pause_seconds=pause_seconds)
                if self.value is None:
                    self._limited_since = time.monotonic()
                    feedback = feedback._replace(accepted_without_limit=recently_accepted)
                elif started_at > self._limited_since:
                    feedback = feedback._replace(refused_send_at=started_at)
                self._feedback = feedback
            self._refused_at = time.monotonic()
            self._report()

    def _report_if_due(self) -> None:
        # If another thread is reporting, the observations can wait for the next report.
        if time.monotonic() - self._reported_at >= _REPORT_SECONDS and self._report_lock.acquire(blocking=False):
            try:
                self._report()
            finally:
                self._report_lock.release()

    def _report(self) -> None:
        with self._feedback_lock:
            feedback, self._feedback = self._feedback, Feedback()
        update = partial(self._apply_feedback, feedback)
        self._estimate = self._store.update_estimate(self._key, update)
        self._reported_at = time.monotonic()

    def _apply_feedback(self, feedback: Feedback, shared: Estimate | None) -> Estimate | None:
        now = time.monotonic()
        if shared is None or not shared.is_plausible(self._kind, now):
            shared = self._estimate
        return apply_feedback(self._kind, shared, feedback, now)
