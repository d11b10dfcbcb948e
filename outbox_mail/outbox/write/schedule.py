"""Decides whether a request that repeats an idempotency key tries to move the waiting message to another time."""

from datetime import UTC, datetime
from typing import Final, NamedTuple

from outbox_mail.outbox.status import Status
from outbox_mail.outbox.write.table_spec import Row

TOLERANCE_HOURS: Final = 12
"""Smaller differences are normal: jobs add jitter to ``send_at``, and spread a campaign over some hours."""

WAITING_SCHEDULE_SQL: Final = f"""CASE WHEN status = '{Status.PENDING}'
    THEN json_build_array(extract(epoch FROM created_at), extract(epoch FROM send_at)) END"""
"""A stored message's ``Schedule`` as a JSON array, or NULL if the message no longer waits."""


class Schedule(NamedTuple):
    """When a message was requested and when it is to be sent, as POSIX timestamps."""

    created_at: float
    send_at: float | None

    @property
    def delay_seconds(self) -> float:
        """How long the message was asked to wait."""
        return 0 if self.send_at is None else self.send_at - self.created_at


def build_schedule(row: Row) -> Schedule:
    """Return the schedule of a row that is being written now."""
    send_at = datetime.fromisoformat(row["send_at"]).timestamp() if "send_at" in row else None
    return Schedule(datetime.now(UTC).timestamp(), send_at)


def is_moved(waiting: Schedule, requested: Schedule) -> bool:
    """Return whether both the time and the delay differ. A job that runs again repeats one or the other."""
    now = requested.created_at
    # Every time that has passed means "at once".
    shift_seconds = max(requested.send_at or now, now) - max(waiting.send_at or now, now)
    return min(abs(shift_seconds), abs(requested.delay_seconds - waiting.delay_seconds)) > TOLERANCE_HOURS * 3600
