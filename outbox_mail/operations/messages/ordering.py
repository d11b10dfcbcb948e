"""Whom a message waits for: the first of its ordering key that is not finished."""

from __future__ import annotations

from datetime import datetime
from typing import Any, NamedTuple
from uuid import UUID

from psycopg import Connection
from psycopg.rows import args_row

from outbox_mail.operations.formatting import dated
from outbox_mail.operations.row_loading import any_cursor
from outbox_mail.outbox.claim_conditions import first_of_key
from outbox_mail.outbox.records import Outbox
from outbox_mail.outbox.status import Status


class First(NamedTuple):
    """As much of that message as is nobody's secret."""

    id: UUID
    status: str
    at: datetime
    """PENDING: when it is due. Else since when it has this status."""

    @property
    def in_words(self) -> str:
        """Its status and time."""
        since = ", due at" if self.status == Status.PENDING else " since"
        return f"{self.status}{since} {dated(self.at)}"


def first_before(connection: Connection[Any], outbox: Outbox, id_: UUID, ordering_key: str) -> First | None:
    """Who keeps the message ``id_`` waiting; None: its turn has come. Reads one entry of an index."""
    with any_cursor(connection, args_row(First)) as cursor:
        first = cursor.execute(
            first_of_key(outbox, "%s", "e.id, e.status, coalesce(e.locked_at, e.failed_at, e.due_at)"), [ordering_key]
        ).fetchone()
    return None if first is None or first.id == id_ else first
