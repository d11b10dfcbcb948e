"""The demo's read-only queries on the outbox table."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any
from uuid import UUID

from psycopg import Connection

from examples.demo.email_checks import Row

_STATS_SQL = """
    SELECT status, count(*), count(*) FILTER (WHERE published_at IS NOT NULL AND due_at <= now()),
        count(*) FILTER (WHERE attempt_count > 0 AND due_at > now()),
        extract(epoch FROM now() - min(due_at) FILTER (WHERE due_at <= now()))::float8
    FROM outbox_mail.email_messages GROUP BY status"""


@dataclass(frozen=True)
class QueueStats:
    """A snapshot of the message counts in the outbox table."""

    counts: Mapping[str, int]
    published: int
    """The number of PENDING rows that have been published to the broker."""
    retrying: int
    """The number of PENDING rows that are waiting for a retry."""
    oldest_due_seconds: float | None
    """The waiting time of the oldest PENDING row that is due."""


def fetch_queue_stats(connection: Connection[Any]) -> QueueStats:
    """Count messages by status. This scans the whole table; use `outbox-mail status` for large tables."""
    rows = {row[0]: row[1:] for row in connection.execute(_STATS_SQL).fetchall()}
    count, published, retrying, oldest = rows.get("PENDING", (0, 0, 0, None))
    return QueueStats(
        {status: row[0] for status, row in rows.items()} | {"PENDING": count}, published, retrying, oldest
    )


def fetch_rows(connection: Connection[Any], ids: Sequence[UUID]) -> dict[UUID, Row]:
    """Fetch the given messages, keyed by id."""
    found = connection.execute(
        "SELECT id, status, attempt_count, error_code, error_message"
        " FROM outbox_mail.email_messages WHERE id = ANY (%s)",
        [list(ids)],
    ).fetchall()
    return {row[0]: Row(*row[1:]) for row in found}


def fetch_unfinished_ids(connection: Connection[Any]) -> set[UUID]:
    """Return the ids of all PENDING and SENDING rows."""
    found = connection.execute(
        "SELECT id FROM outbox_mail.email_messages WHERE status IN ('PENDING', 'SENDING')"
    ).fetchall()
    return {row[0] for row in found}


def fetch_audited_ids(connection: Connection[Any]) -> set[UUID]:
    """Return the ids of the emails that an operator acted on, including resent copies."""
    found = connection.execute(
        "SELECT unnest(message_ids) FROM outbox_mail.outbox_journal WHERE channel = 'mail'"
    ).fetchall()
    return {row[0] for row in found}
