"""Finds the messages that wait because an earlier message with the same ordering key has a later ``send_at``."""

from __future__ import annotations

from collections.abc import Generator, Iterable, Sequence
from datetime import UTC, datetime
from typing import Final

from outbox_mail.outbox.status import Status
from outbox_mail.outbox.write.caller_warnings import warn_caller
from outbox_mail.outbox.write.drivers import Rows, Statement
from outbox_mail.outbox.write.table_spec import Row, TableSpec
from outbox_mail.outbox.write.text_encoding import encode_array

_MAX_READ_MESSAGES: Final = 100
"""How many unfinished messages of an ordering key are read, so that a backlog does not slow down its producer."""


def build_can_check_sql(table: TableSpec) -> str:
    """Return a SQL condition that is true if ``check_scheduled_predecessors()`` cannot abort the transaction."""
    columns = ("id", "ordering_key", "status", "send_at")
    may_read = " AND ".join(f"has_column_privilege('{table.name}', '{column}', 'SELECT')" for column in columns)
    # At SERIALIZABLE, reading an index page would make transactions with unrelated keys fail each other.
    return f"current_setting('transaction_isolation') <> 'serializable' AND {may_read}"


def build_unfinished_of_key_sql(table: str, ordering_key: str, columns: str) -> str:
    """Return a query for the first unfinished messages with an ordering key. The table alias is ``e``."""
    # Producers may not read ordering_seq. Unlike an equality, the range keeps ORDER BY in effect, so the planner
    # follows the key's index even if one key fills the table.
    return f"""SELECT {columns} FROM {table} e
        WHERE e.ordering_key BETWEEN {ordering_key} AND {ordering_key}
          AND e.status IN ('{Status.PENDING}', '{Status.SENDING}')
        ORDER BY e.ordering_key LIMIT {_MAX_READ_MESSAGES}"""


def check_scheduled_predecessors(table: TableSpec, inserted: Sequence[Row]) -> Generator[Statement, Rows]:
    """Warn if one of the rows that were just inserted waits for a later ``send_at``.

    The INSERT cannot do this itself. PostgreSQL would reject all of it for a role that may not read the columns, and
    its snapshot lacks the messages that were committed while it waited for the key's lock.
    """
    keys = {row["ordering_key"] for row in inserted if "ordering_key" in row}
    if not keys:
        return
    unfinished = build_unfinished_of_key_sql(table.name, "requested.key", "e.id, e.send_at")
    # The LIMIT removes no row. It makes the planner expect one key, which keeps the cost below the JIT threshold.
    scheduled = yield Statement(
        f"""SELECT e.id::text, requested.key, to_json(e.send_at AT TIME ZONE 'UTC') #>> '{{}}'
            FROM (SELECT unnest((SELECT CAST(%(keys)s AS text[]))) AS key LIMIT (SELECT NULL::bigint)) requested
            CROSS JOIN LATERAL ({unfinished}) e WHERE e.send_at IS NOT NULL""",
        {"keys": encode_array(list(keys))},
    )
    new_ids = {row["id"] for row in inserted}
    earlier = [
        (key, datetime.fromisoformat(at).replace(tzinfo=UTC)) for id_, key, at in scheduled if id_ not in new_ids
    ]
    warn_about_scheduled_predecessors(earlier, inserted)


def warn_about_scheduled_predecessors(earlier: Iterable[tuple[str, datetime]], inserted: Sequence[Row]) -> None:
    """Warn once if any new row waits. ``earlier`` has the ordering key and ``send_at`` of each earlier message."""
    now = datetime.now(UTC)
    latest: dict[str, datetime] = {}
    for key, send_at in earlier:
        latest[key] = max(latest.get(key, now), send_at)
    waiting = []
    for row in inserted:
        if "ordering_key" not in row:
            continue
        key = row["ordering_key"]
        due_at = max(now, datetime.fromisoformat(row["send_at"])) if "send_at" in row else now
        if latest.get(key, now) > due_at:
            waiting.append((row["id"], latest[key]))
        else:
            latest[key] = due_at
    if waiting:
        id_, until = waiting[0]
        others = f" ({len(waiting) - 1} more in this call also wait)" if len(waiting) > 1 else ""
        warn_caller(
            f"ordering_key: message {id_} waits until {until.astimezone(UTC):%Y-%m-%d %H:%M:%S} UTC, the send_at of "
            f"an earlier email with the same key{others}. Cancel the scheduled email, or give it no ordering key"
        )
