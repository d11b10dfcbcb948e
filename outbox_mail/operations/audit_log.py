"""Who did what, when and why: the journal, as people read it."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, fields
from datetime import UTC, datetime, timedelta
from enum import Enum
from typing import TYPE_CHECKING, Any, Final
from uuid import UUID

from psycopg import Connection
from psycopg.rows import class_row

from outbox_mail.errors import UsageError
from outbox_mail.operations.filters import Moment, aware, moment_parameters, moment_sql, storable
from outbox_mail.operations.row_loading import any_cursor
from outbox_mail.outbox.db.timeouts import bounded

if TYPE_CHECKING:
    from _typeshed import DataclassInstance

MAX_PAGE: Final = 1000
TIMEOUT_SECONDS: Final = 15.0
NOT_KEPT: Final = "(not kept)"
_KEPT: Final = {"kind", "type", "provider", "has_provider", "error_code"}
"""What a filter says in the journal as it was typed. Of all else only that there was a condition: it may name a person,
whom nobody could erase there."""


@dataclass(frozen=True, slots=True)
class Entry:
    """One decision of a person, or of the system (``outbox-mail``)."""

    id: int
    noted_at: datetime
    channel: str
    action: str
    done_by: str
    reason: str
    about: Mapping[str, Any]
    """A hold's target and times, the filter by which messages were chosen, versions of templates."""
    messages: int | None
    """How many were changed; None: it is not about messages, or ``unfinished``."""
    message_ids: Sequence[UUID]
    """Which ones, up to as many as were asked for."""
    unfinished: bool
    """It is under way, or its process died: some of the messages may be as they were."""


@dataclass(frozen=True, slots=True)
class Page:
    """Some entries, and where the next page begins; ``next`` is None on the last."""

    entries: Sequence[Entry]
    next: str | None


def history(
    connection: Connection[Any],
    *,
    since: Moment | None = None,
    action: str | None = None,
    by: str | None = None,
    message: UUID | Collection[UUID] | None = None,
    limit: int = 100,
    after: str | None = None,
    ids: int = 10,
) -> Page:
    """What was decided on all channels, the latest first.

    ``message`` may be the ids of several. ``after`` is the ``next`` of the page before. An entry brings up to ``ids``
    of its messages' ids along. Raises ``UsageError`` for a malformed argument, ``OutboxMailError`` when the database
    needs longer than 15 s.
    """
    if not 1 <= limit <= MAX_PAGE:
        raise UsageError("limit", f"{limit} is out of bounds", f"Give 1 to {MAX_PAGE}")
    aware("since", since)
    conditions = ["true"]
    parameters: dict[str, Any] = {"limit": limit + 1, "ids": ids}
    if since is not None:
        conditions.append(f"j.noted_at >= {moment_sql('since')}")
        parameters |= moment_parameters("since", since)
    for name, column, value in (("action", "action", action), ("by", "done_by", by)):
        if value is not None:
            conditions.append(f"j.{column} = %({name})s")
            parameters[name] = storable(name, value)
    if after is not None:
        if not (after.isascii() and after.isdigit() and len(after) < 19):
            raise UsageError("after", "it is no place in the journal", "Copy it from the page before")
        conditions.append("j.id < %(after)s")
        parameters["after"] = int(after)
    # OFFSET 0: by its index on messages, and not from the newest entry backwards.
    source = "outbox_journal"
    if messages := [message] if isinstance(message, UUID) else list(message or ()):
        source = "(SELECT * FROM outbox_journal WHERE message_ids && %(messages)s::uuid[] OFFSET 0)"
        parameters["messages"] = messages
    with (
        bounded(connection, TIMEOUT_SECONDS, advice="Name a later --since"),
        any_cursor(connection, class_row(Entry)) as cursor,
    ):
        found = cursor.execute(
            f"""SELECT j.id, j.noted_at, j.channel, j.action, j.done_by, j.reason, j.about, j.messages,
                    j.message_ids[1:%(ids)s] AS message_ids,
                    j.messages IS NULL AND j.message_ids <> '{{}}' AS unfinished
                FROM {source} j WHERE {" AND ".join(conditions)} ORDER BY j.id DESC LIMIT %(limit)s""",
            parameters,
        ).fetchall()
    return Page(found[:limit], str(found[limit - 1].id) if len(found) > limit else None)


def of_filter(wanted: DataclassInstance | None) -> dict[str, str]:
    """What the journal says of a filter: ``Filter``, or another dataclass of conditions."""
    if wanted is None:
        return {}
    given = {field.name: getattr(wanted, field.name) for field in fields(wanted)}
    outbox = given.pop("outbox", None)
    return {
        outbox.kind if outbox and name == "kind" else name: _said(name, value)
        for name, value in given.items()
        if value not in (None, "", ())
    }


def _said(name: str, value: object) -> str:
    if isinstance(value, timedelta):
        value = datetime.now(UTC) - value
    if isinstance(value, datetime):
        return value.astimezone(UTC).isoformat(timespec="seconds")
    if name == "tag":
        return label(str(value))
    return str(value) if name in _KEPT or isinstance(value, Enum) else NOT_KEPT


def label(tag: str) -> str:
    """A tag, as the journal names it. One with ``@`` or a digit may be somebody's address or number."""
    return NOT_KEPT if "@" in tag or any(map(str.isdigit, tag)) else tag
