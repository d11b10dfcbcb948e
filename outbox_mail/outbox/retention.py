"""Removes finished rows: when they are old enough, to the archive if wished, or when a person says so."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cache
from typing import Any, Final, NamedTuple
from uuid import UUID

import psycopg
from psycopg import Connection

from outbox_mail.errors import OutboxMailError, UsageError
from outbox_mail.outbox.db.connections import patient
from outbox_mail.outbox.records import Outbox
from outbox_mail.outbox.signals import Retained, Signals
from outbox_mail.outbox.status import RETAINED, STATUS_STAMPS, Status

PAUSE_SECONDS: Final = 0.05
"""The longest pause between two batches."""
_PAUSE_SHARE: Final = 0.2
MAX_SECONDS: Final = 100.0
DAY_SECONDS: Final = 86_400


class Along(NamedTuple):
    """What a channel writes when its rows go, committed with their removal or not at all."""

    sql: str
    """A CTE that reads ``removed``."""
    reads: tuple[str, ...]
    """The columns that it reads."""


def sleep(seconds: float) -> bool:
    """Wait ``seconds``; False: go on then. A worker passes its event's ``wait`` instead, which says when to leave."""
    time.sleep(seconds)
    return False


@cache
def _remove_sql(outbox: Outbox, status: Status, archived: tuple[str, ...] | None, along: Along | None) -> str:
    """``archived``: the columns that go to the archive; None: the rows are deleted."""
    stamp = STATUS_STAMPS[status]
    columns = ", ".join(f'"{column}"' for column in archived or ())
    latest = ", ".join(f'excluded."{column}"' for column in archived or ())
    # A dead letter that keeps others waiting is a person's to end: without it they would go.
    may_go = " AND NOT m.blocks" if outbox.blocks and status is Status.FAILED else ""
    # What is returned is kept until the statement ends, the parameters of a thousand mails included.
    kept = (
        "m.*"
        if archived is not None
        else ", ".join(f'm."{column}"' for column in (stamp, *(along.reads if along else ())))
    )
    # One that was brought back from the archive by hand replaces what is there: it must not stop all that follow.
    to_archive = f"""
        archived AS (
            INSERT INTO {outbox.archive} ({columns}) SELECT {columns} FROM removed
            ON CONFLICT (id) DO UPDATE SET ({columns}, archived_at) = ROW ({latest}, now())),"""
    # The lock that ``old`` takes keeps the status as it saw it. Asked for it again, the planner would with old
    # statistics read the whole partial index of that status instead of the primary key.
    return f"""
        WITH old AS MATERIALIZED (
            SELECT m.id FROM {outbox.table} m
            WHERE m.status = '{status}' AND m.{stamp} >= %(after)s
                AND m.{stamp} < now() - make_interval(secs => %(older_than_seconds)s){may_go}
            ORDER BY m.{stamp} LIMIT %(limit)s FOR UPDATE SKIP LOCKED),
        removed AS (
            DELETE FROM {outbox.table} m WHERE m.id = ANY (ARRAY(SELECT o.id FROM old o))
            RETURNING {kept}),
        {to_archive if archived is not None else ""}
        {along.sql + "," if along else ""}
        counted AS (SELECT count(*) AS rows, max({stamp}) AS last_at FROM removed)
        SELECT rows, coalesce(last_at, '-infinity')::text FROM counted"""


def _columns_to_archive(connection: Connection[Any], outbox: Outbox) -> tuple[str, ...]:
    """All of the table but what it computes itself; raises ``OutboxMailError`` when the archive lacks one."""
    rows = connection.execute(
        """SELECT m.attname, a.attname IS NOT NULL
            FROM pg_attribute m LEFT JOIN pg_attribute a
                ON a.attrelid = %s::regclass AND a.attname = m.attname AND a.attnum > 0 AND NOT a.attisdropped
            WHERE m.attrelid = %s::regclass AND m.attnum > 0 AND NOT m.attisdropped AND m.attgenerated = ''
                AND m.attname <> 'archived_at'
            ORDER BY m.attnum""",
        [outbox.archive, outbox.table],
    ).fetchall()
    if missing := [name for name, is_there in rows if not is_there]:
        raise OutboxMailError(
            f"{outbox.archive} lacks {', '.join(missing)}, which {outbox.table} has: nothing was removed. Add it"
        )
    return tuple(name for name, _ in rows)


def in_batches(
    connection: Connection[Any],
    sql: str,
    *,
    older_than_days: float,
    batch_size: int,
    pause_seconds: float = PAUSE_SECONDS,
    max_seconds: float = MAX_SECONDS,
    wait: Callable[[float], bool] = sleep,
) -> Iterator[int]:
    """``each_batch`` of what is older than so many days, from the oldest on; yields how many rows went each time."""
    given = {"older_than_seconds": older_than_days * DAY_SECONDS}
    for row in each_batch(
        connection,
        sql,
        given,
        after="-infinity",
        batch_size=batch_size,
        pause_seconds=pause_seconds,
        max_seconds=max_seconds,
        wait=wait,
    ):
        yield row[0]


def each_batch(
    connection: Connection[Any],
    sql: str,
    given: Mapping[str, Any],
    *,
    after: str,
    batch_size: int,
    pause_seconds: float = PAUSE_SECONDS,
    max_seconds: float = MAX_SECONDS,
    wait: Callable[[float], bool] = sleep,
) -> Iterator[tuple[Any, ...]]:
    """Run ``sql``, which goes through up to ``limit`` rows, until it finds no more; yields each answer.

    An answer begins with the number of rows, and with the last one's place as text. That is ``after`` for the next
    batch, so that it reads on where this one ended. What was removed stays in the index until a vacuum, and while some
    long transaction holds that back, every batch would read through all of it again.

    Between batches there is a pause, by ``wait``, whose True ends it, as ``max_seconds`` does: a fifth of what the
    batch took, and ``pause_seconds`` at most. A batch that the server cancels for its time is tried again with half the
    rows.
    """
    give_up_at = time.monotonic() + max_seconds
    while True:
        began_at = time.monotonic()
        try:
            row = connection.execute(sql, {**given, "after": after, "limit": batch_size}).fetchone()
        except psycopg.errors.QueryCanceled:
            if batch_size == 1 or time.monotonic() >= give_up_at or wait(pause_seconds):
                raise
            batch_size = max(1, batch_size // 2)
            continue
        if row is None:
            return
        count, after = row[:2]
        yield row
        now = time.monotonic()
        pause = min(pause_seconds, _PAUSE_SHARE * (now - began_at))
        if count < batch_size or now >= give_up_at or wait(pause):
            return


def retain(
    connection: Connection[Any],
    outbox: Outbox,
    signals: Signals,
    *,
    status: Status,
    older_than_days: float,
    batch_size: int,
    archive: bool,
    pause_seconds: float = PAUSE_SECONDS,
    max_seconds: float = MAX_SECONDS,
    wait: Callable[[float], bool] = sleep,
    along: Along | None = None,
) -> int:
    """Remove rows that have been in ``status`` for longer than ``older_than_days``, the oldest first; returns how many.

    Each batch is one statement and a transaction of its own, which moves the rows to the archive when ``archive`` is
    set; ``in_batches`` tells of the pauses. The failed attempts of a row go with it. A dead letter that keeps later
    ones of its ordering key waiting stays, however old it is.

    Rows that are locked are left to the next run, so several may run at once; so is all that a missed or broken run
    did not do. Emits ``Retained`` when a row went, also when the database breaks off in the middle. Raises
    ``UsageError`` for a status that is never removed, and ``OutboxMailError`` before anything is, when the archive
    lacks a column of the table.
    """
    if status not in RETAINED:
        raise UsageError("status", f"{status} rows are never removed", f"Pass {' or '.join(sorted(RETAINED))}")
    sql = _remove_sql(outbox, status, _columns_to_archive(connection, outbox) if archive else None, along)
    total = 0
    try:
        for count in in_batches(
            connection,
            sql,
            older_than_days=older_than_days,
            batch_size=batch_size,
            pause_seconds=pause_seconds,
            max_seconds=max_seconds,
            wait=wait,
        ):
            total += count
        return total
    finally:
        if total:
            signals.emit(Retained(status, total, archive, channel=outbox.name))


def erase(connection: Connection[Any], outbox: Outbox, ids: Sequence[UUID], *, along: Along | None = None) -> set[UUID]:
    """Delete these rows whatever their age, and what the archive has of them; returns whose there was anything.

    Only finished ones: what is PENDING or SENDING stays. A transaction of its own on a connection in autocommit, which
    no ``statement_timeout`` ends.
    """
    given = {"ids": list(ids)}
    with patient(connection), connection.transaction():
        connection.execute("SELECT set_config('statement_timeout', '0', true)")
        removed = connection.execute(_erase_sql(outbox, along), given).fetchall()
        # Not in the same statement: it would not see a row that retention moved there while the first waited for it.
        archived = connection.execute(f"DELETE FROM {outbox.archive} WHERE id = ANY (%(ids)s) RETURNING id", given)
        return {row[0] for row in (*removed, *archived)}


@cache
def _erase_sql(outbox: Outbox, along: Along | None) -> str:
    finished = ", ".join(f"'{status}'" for status in sorted(RETAINED))
    columns = ", ".join(f'm."{column}"' for column in ("id", *(along.reads if along else ())))
    return f"""
        WITH removed AS (
            DELETE FROM {outbox.table} m WHERE m.id = ANY (%(ids)s) AND m.status IN ({finished})
            RETURNING {columns}){"," + along.sql if along else ""}
        SELECT id FROM removed"""
