"""Counting and measuring an outbox at a cost that does not grow with the table."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final, NamedTuple
from uuid import UUID

from psycopg import Connection

from outbox_mail.constants import COUNTED_UP_TO, TURN_HOLD, Priority
from outbox_mail.outbox.audit_log import END, RESUME
from outbox_mail.outbox.records import Outbox
from outbox_mail.outbox.status import Status

_PENDING: Final = f"m.status = '{Status.PENDING}'"
_NOT_OUT: Final = f"{_PENDING} AND m.published_at IS NULL AND m.hold_id IS NULL"
_PRIORITIES: Final = ", ".join(str(priority.value) for priority in Priority)
_LAST_END: Final = f"""SELECT max(j.noted_at) FROM (SELECT noted_at, action FROM outbox_journal
    WHERE channel = %(channel)s ORDER BY id DESC LIMIT 200) j WHERE j.action IN ('{RESUME}', '{END}')"""
_EACH_PRIORITY: Final = ", ".join(f"({priority.value})" for priority in Priority)


@dataclass(frozen=True, slots=True)
class Count:
    """A number of rows; ``estimated`` from the statistics of the index when there are very many."""

    rows: int
    estimated: bool = False


PENDING_STATES: Final = ("due", "scheduled", "out", "countdown", "in_line", "limited", "held")


@dataclass(frozen=True, slots=True)
class Counts:
    """Rows by where they stand.

    PENDING is ``due`` (the relay's turn), ``scheduled`` (for a later time, retries included), ``out`` (its id is at the
    broker), ``countdown`` (a retry waits in Celery), ``in_line`` (an earlier one of its ordering key is unfinished),
    ``limited`` (a rate or concurrency limit has no place yet), or ``held`` (parked by a hold).
    """

    due: Count
    scheduled: Count
    out: Count
    countdown: Count
    in_line: Count
    limited: Count
    held: Count
    sending: Count
    sent: Count
    failed: Count

    def pending(self) -> dict[str, Count]:
        """PENDING by what it waits for."""
        return {name: getattr(self, name) for name in PENDING_STATES}

    def by_status(self) -> dict[Status, Count]:
        """Summed up to the four statuses."""
        parts = self.pending().values()
        pending = Count(sum(part.rows for part in parts), any(part.estimated for part in parts))
        return {
            Status.PENDING: pending,
            Status.SENDING: self.sending,
            Status.SENT: self.sent,
            Status.FAILED: self.failed,
        }


class Ages(NamedTuple):
    """By the database's clock; None where there is no such row. The time of a hold that is over does not count."""

    at: datetime
    oldest_due_pending_seconds: float | None
    oldest_sending_seconds: float | None


class InLine(NamedTuple):
    """A message that waits for an earlier one of its ordering key, and since when it could have gone."""

    id: UUID
    ordering_key: str
    seconds: float


def _buckets(outbox: Outbox) -> dict[str, tuple[str, str]]:
    """Name → the rows, and the index that holds them and no other."""
    # The holds under which rows wait for a limit.
    paces = f"ARRAY(SELECT h.id FROM {outbox.holds} h WHERE h.kind = 'pace')"
    return {
        "due": (f"{_NOT_OUT} AND m.priority IN ({_PRIORITIES}) AND m.due_at <= now()", "due"),
        "scheduled": (f"{_NOT_OUT} AND m.priority IN ({_PRIORITIES}) AND m.due_at > now()", "due"),
        "out": (f"{_PENDING} AND m.published_at IS NOT NULL AND m.due_at <= now()", "out"),
        "countdown": (f"{_PENDING} AND m.published_at IS NOT NULL AND m.due_at > now()", "out"),
        "in_line": (f"m.hold_id = {TURN_HOLD}", "held"),
        "limited": (f"m.hold_id > {TURN_HOLD} AND m.hold_id = ANY ({paces})", "held"),
        "held": (f"m.hold_id > {TURN_HOLD} AND m.hold_id <> ALL ({paces})", "held"),
        "sending": (f"m.status = '{Status.SENDING}'", "locked"),
        "sent": (f"m.status = '{Status.SENT}'", "sent"),
        "failed": (f"m.status = '{Status.FAILED}'", "failed"),
    }


def count(connection: Connection[Any], outbox: Outbox) -> Counts:
    """Count each bucket exactly up to ``COUNTED_UP_TO`` rows, and estimate what is beyond."""
    buckets, entries = _buckets(outbox), _index_entries(connection, outbox)
    buckets_of = Counter(index for _, index in buckets.values())
    columns = ", ".join(
        # Counting so far would take longer than all else, and an estimate would come of it.
        str(COUNTED_UP_TO + 1)
        if buckets_of[index] == 1 and entries.get(index, 0) > 2 * COUNTED_UP_TO
        else f"(SELECT count(*) FROM (SELECT FROM {outbox.table} m WHERE {condition} LIMIT {COUNTED_UP_TO + 1}) b)"
        for condition, index in buckets.values()
    )
    row = connection.execute(f"SELECT {columns}").fetchone() or (0,) * len(buckets)
    exact = dict(zip(buckets, row, strict=True))
    counted = {}
    for name, (_, index) in buckets.items():
        rows = exact[name]
        if rows > COUNTED_UP_TO:
            siblings = sum(exact[other] for other, (_, used) in buckets.items() if used == index and other != name)
            counted[name] = Count(max(rows, entries.get(index, 0) - siblings), estimated=True)
        else:
            counted[name] = Count(rows)
    return Counts(**counted)


def late(connection: Connection[Any], outbox: Outbox, *, seconds: float) -> int:
    """How many messages have been due for longer, counted up to ``COUNTED_UP_TO`` + 1. Held ones are not late."""
    buckets = _buckets(outbox)
    waiting = " UNION ALL ".join(
        f"(SELECT 1 FROM {outbox.table} m WHERE {buckets[name][0]} AND m.due_at < now() - make_interval(secs => %(s)s)"
        f" LIMIT {COUNTED_UP_TO + 1})"
        for name in ("due", "out", "limited")
    )
    [(rows,)] = connection.execute(
        f"SELECT count(*) FROM (SELECT FROM ({waiting}) w LIMIT {COUNTED_UP_TO + 1}) b", {"s": seconds}
    ).fetchall()
    return int(rows)


def parked(connection: Connection[Any], outbox: Outbox, holds: Sequence[int]) -> dict[int, int]:
    """How many messages wait under each of these holds, counted likewise."""
    rows = connection.execute(
        f"""SELECT h.id, (SELECT count(*) FROM (SELECT FROM {outbox.table} m
                WHERE m.hold_id = h.id LIMIT {COUNTED_UP_TO + 1}) b) FROM unnest(%s::bigint[]) h(id)""",
        [list(holds)],
    ).fetchall()
    return dict(rows)


def _index_entries(connection: Connection[Any], outbox: Outbox) -> dict[str, int]:
    """How many entries each partial index had at the last VACUUM or ANALYZE."""
    prefix = f"{outbox.table}_"
    rows = connection.execute(
        "SELECT relname, reltuples::bigint FROM pg_class WHERE oid = ANY (SELECT indexrelid FROM pg_index"
        " WHERE indrelid = to_regclass(%s))",
        [outbox.table],
    ).fetchall()
    return {name.removeprefix(prefix): entries for name, entries in rows}


def ages(connection: Connection[Any], outbox: Outbox) -> Ages:
    """Measure the oldest that waits and the oldest claim. Reads a few index entries."""
    due = " UNION ALL ".join(
        f"(SELECT m.due_at FROM {outbox.table} m WHERE {_NOT_OUT} AND m.priority = {priority.value}"
        " ORDER BY m.due_at LIMIT 1)"
        for priority in Priority
    )
    limited = f"""SELECT o.due_at FROM {outbox.holds} h CROSS JOIN (VALUES {_EACH_PRIORITY}) p(priority)
        CROSS JOIN LATERAL (SELECT m.due_at FROM {outbox.table} m
            WHERE m.hold_id = h.id AND m.priority = p.priority ORDER BY m.due_at LIMIT 1) o WHERE h.kind = 'pace'"""
    # What a hold kept has waited since the hold's end: else each planned maintenance would end with an alarm.
    # Subtracting from -infinity is an error before PostgreSQL 17.
    (row,) = connection.execute(
        f"""SELECT now(), extract(epoch FROM now() - (
                SELECT CASE WHEN o.due_at IS NOT NULL THEN greatest(o.due_at, '0001-01-01', ({_LAST_END})) END
                FROM (SELECT min(w.due_at) FILTER (WHERE w.due_at <= now()) AS due_at FROM ({due}
                    UNION ALL SELECT min(m.due_at) FROM {outbox.table} m WHERE {_PENDING} AND m.published_at IS NOT NULL
                    UNION ALL {limited}) w) o))::float8,
            extract(epoch FROM now() - (SELECT m.locked_at FROM {outbox.table} m
                WHERE m.status = '{Status.SENDING}' ORDER BY m.locked_at LIMIT 1))::float8""",
        {"channel": outbox.name},
    ).fetchall()
    return Ages(*row)


def longest_in_line(connection: Connection[Any], outbox: Outbox) -> InLine | None:
    """Who has waited longest for its turn, the time of a hold that is over not counted. Reads a few index entries."""
    row = connection.execute(
        f"""SELECT o.id, o.ordering_key,
                extract(epoch FROM now() - greatest(o.due_at, '0001-01-01', ({_LAST_END})))::float8
            FROM (VALUES {_EACH_PRIORITY}) p(priority) CROSS JOIN LATERAL (
                SELECT m.id, m.ordering_key, m.due_at FROM {outbox.table} m
                WHERE m.hold_id = {TURN_HOLD} AND m.priority = p.priority ORDER BY m.due_at LIMIT 1) o
            ORDER BY o.due_at LIMIT 1""",
        {"channel": outbox.name},
    ).fetchone()
    return row and InLine(*row)
