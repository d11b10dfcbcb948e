"""Removing what the outbox holds of a person before retention does."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple
from uuid import UUID

from psycopg import Connection

from outbox_mail.errors import UsageError
from outbox_mail.mail.attachments.cleanup import RECORD_WITH_ROWS
from outbox_mail.mail.outbox import MAIL
from outbox_mail.mail.search.indexer import forget
from outbox_mail.mail.search.terms import query
from outbox_mail.operations.audit_log import of_filter
from outbox_mail.operations.filters import Filter
from outbox_mail.operations.messages.actions import who, why
from outbox_mail.operations.messages.search import to_look_through
from outbox_mail.operations.privacy import erasure_log
from outbox_mail.outbox import audit_log, retention
from outbox_mail.outbox.db.connections import patient
from outbox_mail.outbox.db.timeouts import BY_INDEX, set_for_transaction
from outbox_mail.outbox.records import Outbox
from outbox_mail.outbox.status import Status

_BATCH: Final = 1000
_ADVICE: Final = {
    Status.PENDING: "it is PENDING: cancel it first, then erase it",
    Status.SENDING: "it is being sent: erase it when that has ended",
}


class Erased(NamedTuple):
    """What became of each message."""

    done: Sequence[UUID]
    refused: Mapping[UUID, str]
    """Why they stay."""
    missing: Sequence[UUID]
    """Of these there was nothing, or somebody else has just removed it."""


def find(connection: Connection[Any], wanted: Filter) -> list[UUID]:
    """The ids of all messages that match, whatever their status, the archived ones, too.

    None is missing: it also reads what upkeep has not made searchable yet, in a second or two for a million rows. No
    timeout of the server ends it. Locks nothing. Raises ``UsageError`` for a filter without a condition, or on what is
    no address.
    """
    conditions, parameters = wanted.conditions()
    if not conditions:
        raise UsageError("filter", "it has no condition: all messages would go", "Name an address or an entity")
    where = " AND ".join(conditions)
    with patient(connection), connection.transaction():
        connection.execute("SET TRANSACTION READ ONLY")
        # Side by side, the two indexes need no memory for a hash of all ids.
        set_for_transaction(connection, {"statement_timeout": "0", **BY_INDEX, "enable_hashjoin": "off"})
        parts = (
            f"SELECT m.id FROM {source} m WHERE {where}"
            for table in (wanted.outbox.table, wanted.outbox.archive)
            for source in (to_look_through(table) if wanted.recipients else (table,))
        )
        rows = connection.execute(
            f"{' UNION '.join(parts)} ORDER BY id", {**parameters, "words": query(wanted.recipients)}
        ).fetchall()
    if not rows or len(wanted.recipients) > 1:
        wanted.require_address()
    return [row[0] for row in rows]


def erase(
    connection: Connection[Any],
    ids: Sequence[UUID],
    *,
    by: str | None = None,
    reason: str | None = None,
    wanted: Filter | None = None,
    outbox: Outbox = MAIL,
    listed_in: str = "",
) -> Erased:
    """Delete these messages if they are SENT or FAILED, with their failed attempts and archived copies.

    A thousand in a transaction; what was done stays done when the connection breaks. Attachment files that the system
    owns are recorded, for retention to remove when no other row names them. An idempotency key of a message that is
    gone may be used again.

    The journal keeps who did it and why, the ids, in several entries if they are many, and of the filter ``wanted``
    that there was one. The file ``listed_in`` gets the ids, too, before they are gone: see ``erase_again``.
    """
    by, reason = who(by), why(reason)
    along = RECORD_WITH_ROWS if outbox is MAIL else None
    done: list[UUID] = []
    refused: dict[UUID, str] = {}
    missing: list[UUID] = []
    about = of_filter(wanted)
    for named in batches(sorted(set(ids)), audit_log.MAX_IDS):
        with audit_log.noting(
            connection, outbox, erasure_log.ERASE, by=by, reason=reason, about=about, message_ids=named
        ) as noted:
            for some in batches(named):
                with connection.transaction():
                    erased = retention.erase(connection, outbox, some, along=along)
                    query = f"SELECT id, status FROM {outbox.table} WHERE id = ANY (%s)"
                    for id_, status in connection.execute(query, [some]).fetchall():
                        refused[id_] = _ADVICE.get(status, f"it became {status} meanwhile: try again")
                    erasure_log.add(listed_in, outbox.name, erasure_log.ERASE, erased)
                # Before anything else, which could fail: the journal must name all that is gone.
                noted += [id_ for id_ in some if id_ not in refused and id_ in erased]
                missing += [id_ for id_ in some if id_ not in refused and id_ not in erased]
                if outbox is MAIL:
                    forget(connection, some)
        done += noted
    return Erased(done, refused, missing)


def batches(ids: list[UUID], size: int = _BATCH) -> list[list[UUID]]:
    """So many at a time."""
    return [ids[start : start + size] for start in range(0, len(ids), size)]
