"""What the relay does about holds with an end: plan the next time, and write down what had waited and how it drained.

The claim keeps to their times by itself; these only have to be done some time.
"""

from __future__ import annotations

from datetime import datetime
from typing import Any, NamedTuple

from psycopg import Connection
from psycopg.types.json import Jsonb

from outbox_mail.constants import PLANNER
from outbox_mail.operations.holds.pause_resume import in_journal
from outbox_mail.operations.holds.recurrence import next_time
from outbox_mail.outbox import audit_log
from outbox_mail.outbox.records import Outbox
from outbox_mail.outbox.stats.queue_counts import parked


class _Hold(NamedTuple):
    id: int
    kind: str
    scope: str
    value: str
    reason: str
    held_by: str
    starts_at: datetime
    until: datetime
    repeats: str | None
    noted_id: int | None
    now: datetime


def look_after(connection: Connection[Any], outbox: Outbox) -> None:
    """Do what is due. Call it every second or so, before parked rows are freed; several relays may."""
    with connection.transaction():
        found = connection.execute(
            f"""SELECT h.id, h.kind, h.scope, h.value, h.reason, h.held_by, coalesce(h.starts_at, h.created_at),
                    h.until, h.repeats, h.noted_id, now()
                FROM {outbox.holds} h
                WHERE h.kind IN ('pause', 'maintenance') AND h.freed_at IS NULL AND h.until <= now()
                FOR UPDATE SKIP LOCKED"""
        ).fetchall()
        for hold in map(_Hold._make, found):
            _settle(connection, outbox, hold)


def _settle(connection: Connection[Any], outbox: Outbox, hold: _Hold) -> None:
    """It is over. What waits under it goes on little by little, by the relay."""
    waiting = parked(connection, outbox, [hold.id])[hold.id]
    noted_id = hold.noted_id
    if noted_id is None and hold.starts_at < hold.until:
        noted_id = _note(connection, outbox, hold, waiting)
    period = next_time(hold.repeats, hold.until, hold.now) if hold.repeats else None
    if waiting and not (period and period.starts_at <= hold.now):
        return
    if noted_id is not None and not waiting:
        drained = {"drained_seconds": round((hold.now - hold.until).total_seconds())}
        connection.execute("UPDATE outbox_journal SET about = about || %s WHERE id = %s", [Jsonb(drained), noted_id])
    if period:
        connection.execute(
            f"UPDATE {outbox.holds} SET starts_at = %s, until = %s, noted_id = NULL WHERE id = %s", [*period, hold.id]
        )
        return
    # A pause is shown until somebody lifts it, and what the file of destinations has planned would be made anew.
    connection.execute(
        f"DELETE FROM {outbox.holds} WHERE id = %s"
        if hold.kind == "maintenance" and hold.held_by != PLANNER
        else f"UPDATE {outbox.holds} SET freed_at = now() WHERE id = %s",
        [hold.id],
    )


def _note(connection: Connection[Any], outbox: Outbox, hold: _Hold, waiting: int) -> int:
    times = {"starts_at": hold.starts_at, "until": hold.until}
    entry = audit_log.note(
        connection,
        outbox,
        audit_log.END,
        by=audit_log.SYSTEM,
        reason=hold.reason,
        about=in_journal(outbox, hold.scope, hold.value)
        | {name: at.isoformat(timespec="seconds") for name, at in times.items()},
        messages=waiting,
    )
    connection.execute(f"UPDATE {outbox.holds} SET noted_id = %s WHERE id = %s", [entry, hold.id])
    return entry
