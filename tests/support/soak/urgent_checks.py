"""Check the time from the commit of an urgent email until its sending starts."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Final
from uuid import UUID

from tests.support.soak.configuration import SMTP_LATENCY_SECONDS

PROMISE_SECONDS: Final = 2.0
"""The promised delay, without the time for one slot of the provider to become free."""
NORMAL_LIMIT_SECONDS: Final = PROMISE_SECONDS + SMTP_LATENCY_SECONDS
FAILING_WORKER_LIMIT_SECONDS: Final = 20.0
"""The promised delay if a failing worker took the email's id."""


@dataclass(frozen=True, slots=True, kw_only=True)
class UrgentEmail:
    """The monotonic times at which an urgent email was committed, and at which the SMTP server saw its recipient."""

    id: UUID
    committed_at: float
    started_at: float
    lease_expired: bool = False
    """A worker claimed the email and then failed, so it had to wait for its lease."""


@dataclass(slots=True)
class WorstDelay:
    """The longest delay in a group of urgent emails that share a limit."""

    limit_seconds: float | None
    emails: int = 0
    seconds: float = 0.0
    email_id: UUID | None = None

    def add(self, email: UrgentEmail) -> None:
        """Include an email in the group."""
        self.emails += 1
        delay_seconds = email.started_at - email.committed_at
        if delay_seconds > self.seconds:
            self.seconds = delay_seconds
            self.email_id = email.id


@dataclass(frozen=True, slots=True, kw_only=True)
class UrgentDelays:
    """The delays of the urgent emails that were committed during one injection."""

    ordinary: WorstDelay
    at_kill: WorstDelay
    """Emails that were waiting when a process was killed, which may have taken their ids."""
    after_lease: WorstDelay
    """Emails whose lease expired. The promise does not cover them."""

    def find_violations(self) -> list[str]:
        """Describe the worst email of each group that exceeded its limit."""
        return [
            f"urgent email {group.email_id} waited {group.seconds:.2f} s (limit {group.limit_seconds:g} s)"
            for group in (self.ordinary, self.at_kill)
            if group.limit_seconds is not None and group.seconds > group.limit_seconds
        ]


def combine_limits(limits: Iterable[float | None]) -> float | None:
    """Return the limit under concurrent faults, which is the weakest of theirs. None means no limit."""
    weakest = 0.0
    for limit in limits:
        if limit is None:
            return None
        weakest = max(weakest, limit)
    return weakest


def measure_delays(
    emails: Iterable[UrgentEmail], *, limit_seconds: float | None, kill_times: Sequence[float] = ()
) -> UrgentDelays:
    """Group the emails by the limit that applies to them, and find the worst delay in each group."""
    delays = UrgentDelays(
        ordinary=WorstDelay(limit_seconds),
        at_kill=WorstDelay(combine_limits([limit_seconds, FAILING_WORKER_LIMIT_SECONDS])),
        after_lease=WorstDelay(None),
    )
    for email in emails:
        if email.lease_expired:
            delays.after_lease.add(email)
        elif any(email.committed_at <= killed_at <= email.started_at for killed_at in kill_times):
            delays.at_kill.add(email)
        else:
            delays.ordinary.add(email)
    return delays


def summarize_delays(runs: Sequence[UrgentDelays]) -> dict[str, Any]:
    """Return the worst delays over all runs of one fault, as a JSON object. A group without emails has None."""
    return {
        "emails": sum(run.ordinary.emails + run.at_kill.emails + run.after_lease.emails for run in runs),
        "limit_seconds": combine_limits(run.ordinary.limit_seconds for run in runs),
        "worst_seconds": _find_worst_seconds(run.ordinary for run in runs),
        "worst_at_kill_seconds": _find_worst_seconds(run.at_kill for run in runs),
        "worst_after_lease_seconds": _find_worst_seconds(run.after_lease for run in runs),
    }


def _find_worst_seconds(groups: Iterable[WorstDelay]) -> float | None:
    return max((round(group.seconds, 2) for group in groups if group.emails), default=None)
