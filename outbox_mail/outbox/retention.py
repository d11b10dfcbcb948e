"""Deletes or archives finished rows after their retention period, and erases rows on request."""

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cache
from typing import Any, Final, NamedTuple
from uuid import UUID

import psycopg
from psycopg import Connection

from outbox_mail.errors import OutboxMailError, UsageError
from outbox_mail.outbox.db.connections import extend_timeout
from outbox_mail.outbox.records import Outbox
from outbox_mail.outbox.signals import Retained, Signals
from outbox_mail.outbox.status import REMOVABLE_STATUSES, STATUS_TIMESTAMPS, Status

PAUSE_SECONDS: Final = 0.05
"""The longest pause between two batches."""
_PAUSE_RATIO: Final = 0.2
MAX_SECONDS: Final = 100.0
DAY_SECONDS: Final = 86_400
_IS_FINISHED_SQL: Final = "m.status IN ({})".format(", ".join(f"'{status}'" for status in sorted(REMOVABLE_STATUSES)))


class OnDeleteCte(NamedTuple):
    """A common table expression (CTE) that performs an extra write in the statement that deletes messages."""

    sql: str
    """The SQL of the CTE. It can select the deleted rows from the CTE named ``removed``."""
    reads: tuple[str, ...]
    """The columns that the CTE reads."""


def sleep(seconds: float) -> bool:
    """Sleep for the given number of seconds and return False.

    Callers that have no shutdown event use this in place of ``threading.Event.wait``.
    """
    time.sleep(seconds)
    return False


@cache
def _build_delete_batch_sql(
    outbox: Outbox,
    status: Status,
    archived: tuple[str, ...] | None,
    on_delete: OnDeleteCte | None,
    error_code: str | None = None,
) -> str:
    """Return the SQL that deletes one batch of old messages with the given status.

    ``archived`` lists the columns to copy to the archive table first, or is None to skip archiving.
    """
    stamp = STATUS_TIMESTAMPS[status]
    conditions = ""
    if error_code:
        # IS TRUE keeps the planner on the index that gives the order.
        conditions += f" AND (m.error_code = '{error_code}') IS TRUE"
    if outbox.blocks and status is Status.FAILED:
        # An operator must resolve a blocking dead letter, because deleting it would release the later messages.
        conditions += " AND NOT m.blocks"
    if outbox.is_still_needed_sql and status is Status.FAILED:
        conditions += f" AND NOT {outbox.is_still_needed_sql}"
    if archived is None:
        # Return as few columns as possible: the whole batch is buffered until the statement ends.
        returned = _build_returned_columns_sql(stamp, on_delete)
        archive_cte = ""
    else:
        returned = "m.*"
        archive_cte = _build_archive_cte_sql(outbox, archived)
    on_delete_cte = f"{on_delete.sql}," if on_delete else ""
    # The lock in ``old`` keeps the status unchanged. Checking it again could make the planner, with stale statistics,
    # scan that status's whole partial index instead of using the primary key.
    return f"""
        WITH old AS MATERIALIZED (
            SELECT m.id FROM {outbox.table} m
            WHERE m.status = '{status}' AND m.{stamp} >= %(after)s
                AND m.{stamp} < now() - make_interval(secs => %(older_than_seconds)s){conditions}
            ORDER BY m.{stamp} LIMIT %(limit)s FOR UPDATE SKIP LOCKED),
        removed AS (
            DELETE FROM {outbox.table} m WHERE m.id = ANY (ARRAY(SELECT o.id FROM old o))
            RETURNING {returned}),
        {archive_cte}
        {on_delete_cte}
        counted AS (SELECT count(*) AS rows, max({stamp}) AS last_at FROM removed)
        SELECT rows, coalesce(last_at, '-infinity')::text FROM counted"""


def _build_returned_columns_sql(first_column: str, on_delete: OnDeleteCte | None) -> str:
    columns = [first_column]
    if on_delete:
        columns += on_delete.reads
    return ", ".join(f'm."{column}"' for column in columns)


def _build_archive_cte_sql(outbox: Outbox, archived: tuple[str, ...]) -> str:
    columns = ", ".join(f'"{column}"' for column in archived)
    latest = ", ".join(f'excluded."{column}"' for column in archived)
    # A manually restored row replaces its archived copy, so that the conflict does not block retention.
    return f"""
        archived AS (
            INSERT INTO {outbox.archive} ({columns}) SELECT {columns} FROM removed
            ON CONFLICT (id) DO UPDATE SET ({columns}, archived_at) = ROW ({latest}, now())),"""


def _list_archive_columns(connection: Connection[Any], outbox: Outbox) -> tuple[str, ...]:
    """Return the names of the columns to copy to the archive table, which are all except generated columns.

    Raises ``OutboxMailError`` if one of these columns is missing from the archive table.
    """
    rows = connection.execute(
        """SELECT m.attname, a.attname IS NOT NULL
            FROM pg_attribute m LEFT JOIN pg_attribute a
                ON a.attrelid = %s::regclass AND a.attname = m.attname AND a.attnum > 0 AND NOT a.attisdropped
            WHERE m.attrelid = %s::regclass AND m.attnum > 0 AND NOT m.attisdropped AND m.attgenerated = ''
                AND m.attname <> 'archived_at'
            ORDER BY m.attnum""",
        [outbox.archive, outbox.table],
    ).fetchall()
    missing = [name for name, exists in rows if not exists]
    if missing:
        raise OutboxMailError(
            f"the archive table {outbox.archive} lacks {', '.join(missing)}, so no rows were removed. "
            f"Add the missing columns with ALTER TABLE, using the same types as in the table {outbox.table}"
        )
    return tuple(name for name, _ in rows)


def run_batches(
    connection: Connection[Any],
    sql: str,
    parameters: Mapping[str, Any],
    *,
    after: str,
    batch_size: int,
    max_seconds: float = MAX_SECONDS,
    wait: Callable[[float], bool] = sleep,
) -> Iterator[tuple[Any, ...]]:
    """Run a SQL statement in batches until no rows remain, and yield the result of each batch.

    The statement takes a batch size (``limit``) and a pagination cursor (``after``). It must return the number of
    processed rows and the next cursor as text. A batch that times out is retried at half the size.

    The loop ends early after ``max_seconds``, or if the ``wait`` callback returns True.
    """
    give_up_at = time.monotonic() + max_seconds
    while True:
        started_at = time.monotonic()
        try:
            row = connection.execute(sql, {**parameters, "after": after, "limit": batch_size}).fetchone()
        except psycopg.errors.QueryCanceled:
            if batch_size == 1 or time.monotonic() >= give_up_at or wait(PAUSE_SECONDS):
                raise
            batch_size = max(1, batch_size // 2)
            continue
        if row is None:
            return
        count, after = row[:2]
        yield row
        now = time.monotonic()
        pause = min(PAUSE_SECONDS, _PAUSE_RATIO * (now - started_at))
        if count < batch_size or now >= give_up_at or wait(pause):
            return


def apply_retention(
    connection: Connection[Any],
    outbox: Outbox,
    signals: Signals,
    *,
    status: Status,
    older_than_days: float,
    batch_size: int,
    archive: bool,
    max_seconds: float = MAX_SECONDS,
    wait: Callable[[float], bool] = sleep,
    on_delete: OnDeleteCte | None = None,
    error_code: str | None = None,
) -> int:
    """Delete the SENT or FAILED messages whose retention period has ended, and return the number deleted.

    If ``archive`` is true, the messages are first copied to the archive table. A FAILED message is kept if it blocks
    later messages with the same ordering key, or while a copy of it is unsent. ``error_code`` limits the run to the
    messages with that code. Concurrent calls are safe.

    Raises ``UsageError`` if ``status`` is not SENT or FAILED, and ``OutboxMailError`` if the archive table lacks a
    column.
    """
    if status not in REMOVABLE_STATUSES:
        raise UsageError(
            "status",
            f"retention cannot delete messages with the status {status}",
            f"Pass {' or '.join(sorted(REMOVABLE_STATUSES))}",
        )
    archived = _list_archive_columns(connection, outbox) if archive else None
    sql = _build_delete_batch_sql(outbox, status, archived, on_delete, error_code)
    total = 0
    try:
        for count, _ in run_batches(
            connection,
            sql,
            {"older_than_seconds": older_than_days * DAY_SECONDS},
            after="-infinity",
            batch_size=batch_size,
            max_seconds=max_seconds,
            wait=wait,
        ):
            total += count
        return total
    finally:
        if total:
            signals.emit(Retained(status, total, archive, channel=outbox.name))


def erase_finished_messages(
    connection: Connection[Any],
    outbox: Outbox,
    ids: Sequence[UUID],
    *,
    on_delete: OnDeleteCte | None = None,
    on_delete_archived: OnDeleteCte | None = None,
) -> set[UUID]:
    """Delete the given messages and their archived copies, regardless of age. Return the deleted ids.

    PENDING and SENDING messages are not deleted. The deletion runs in a single transaction with no statement
    timeout.
    """
    parameters = {"ids": list(ids)}
    with extend_timeout(connection), connection.transaction():
        connection.execute("SELECT set_config('statement_timeout', '0', true)")
        removed = connection.execute(_build_erase_sql(outbox.table, _IS_FINISHED_SQL, on_delete), parameters).fetchall()
        # A separate statement also sees rows that retention archived while the first one was waiting for them.
        archived = connection.execute(_build_erase_sql(outbox.archive, "true", on_delete_archived), parameters)
        return {row[0] for row in (*removed, *archived)}


@cache
def _build_erase_sql(table: str, condition: str, on_delete: OnDeleteCte | None) -> str:
    columns = _build_returned_columns_sql("id", on_delete)
    on_delete_cte = f",{on_delete.sql}" if on_delete else ""
    return f"""
        WITH removed AS (
            DELETE FROM {table} m WHERE m.id = ANY (%(ids)s) AND {condition}
            RETURNING {columns}){on_delete_cte}
        SELECT id FROM removed"""
