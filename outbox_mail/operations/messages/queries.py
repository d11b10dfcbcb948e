"""Finding messages and looking at one of them."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final
from uuid import UUID

import psycopg
from psycopg import Connection, Cursor

from outbox_mail.errors import NotFoundError, RefusedError, UsageError
from outbox_mail.mail.outbox import MAIL
from outbox_mail.mail.templates import placeholders
from outbox_mail.operations.filters import Filter
from outbox_mail.operations.messages.pagination import (
    BY_AGE,
    BY_ID,
    BY_STATUS,
    Order,
    listed,
    not_a_cursor,
    page_sql,
    read_cursor,
    write_cursor,
)
from outbox_mail.operations.messages.search import find_page
from outbox_mail.operations.row_loading import columns, dict_cursor
from outbox_mail.outbox.db.timeouts import bounded
from outbox_mail.outbox.records import Outbox
from outbox_mail.outbox.status import Status

MAX_PAGE: Final = 1000
TIMEOUT_SECONDS: Final = 15.0
HIDDEN: Final = placeholders.HIDDEN
_NAMES: Final = f"""(SELECT coalesce(jsonb_object_agg(name, '{HIDDEN}'), '{{}}') FROM jsonb_object_keys(
    CASE jsonb_typeof(m.parameters) WHEN 'object' THEN m.parameters ELSE '{{}}' END) name) AS parameters"""


@dataclass(frozen=True, slots=True)
class Page:
    """Some messages, and where the next page begins; ``next`` is None on the last."""

    messages: Sequence[Mapping[str, Any]]
    next: str | None
    complete: bool = True
    """False: upkeep has not made all mail searchable yet, as after an upgrade, so that some may be missing."""


def list_messages(
    connection: Connection[Any], wanted: Filter | None = None, *, limit: int = 50, after: str | None = None
) -> Page:
    """A page of messages, without their parameters.

    PENDING come by when they are due, SENDING by who was claimed first, SENT and FAILED by the latest; mail without a
    status, and all messages of an entity, the newest first. ``after`` is the ``next`` of the page before: pages hang
    together however many rows came in between. Locks nothing.

    ``Filter.recipient`` may also be a part of an address or name (``ada``) or a domain (``@example.com``). Raises
    ``UsageError`` for a malformed argument, ``OutboxMailError`` when the database needs longer than 15 s: no index
    serves tags, providers and ordering keys, so that in a large table they need another condition beside them.
    """
    wanted = wanted or Filter()
    if not 1 <= limit <= MAX_PAGE:
        raise UsageError("limit", f"{limit} is out of bounds", f"Give 1 to {MAX_PAGE}")
    order = _order(wanted)
    place: dict[str, Any] = {}
    if after is not None:
        place["place"], place["cursor_id"] = read_cursor(after, order)
    complete = True
    try:
        with (
            bounded(connection, TIMEOUT_SECONDS, advice="Name a status, or a later --since"),
            dict_cursor(connection) as cursor,
        ):
            if wanted.outbox is MAIL and (wanted.recipients or wanted.kind is not None):
                rows, complete = find_page(cursor, wanted, order, place, limit + 1)
            else:
                conditions, parameters = wanted.conditions()
                sql = page_sql(wanted.outbox, order, [*conditions, *order.beyond(place)])
                rows = cursor.execute(sql, parameters | place | {"limit": limit + 1}).fetchall()
    except psycopg.DataError:
        if after is None:
            raise
        raise not_a_cursor() from None
    if not rows or len(wanted.recipients) > 1:
        wanted.require_address(parts=True)
    more = write_cursor(order, rows[limit - 1]) if len(rows) > limit else None
    return Page([{name: row[name] for name in listed(wanted.outbox)} for row in rows[:limit]], more, complete)


def show(
    connection: Connection[Any],
    id_: UUID,
    *,
    parameters: bool = False,
    hidden: Callable[[str], Collection[str] | None] = lambda _kind: (),
    outbox: Outbox = MAIL,
) -> dict[str, Any]:
    """Everything of one message: its columns, ``attempts`` (the failed ones, oldest first) and ``hold``.

    Looks into the archive, too (``archived_at`` is there then). Without ``parameters`` only their names are told: they
    may hold what support staff need not see. With them, those that ``hidden`` names for the row's kind stay hidden;
    None hides all. Raises ``NotFoundError``.
    """
    with dict_cursor(connection) as cursor:
        row = _row(cursor, outbox.table, id_, parameters) or _row(cursor, outbox.archive, id_, parameters)
        if row is None:
            raise NotFoundError(f"id: there is no message {id_}. It may have been removed by retention")
        attempts = cursor.execute(
            f"""SELECT claim, error_class, error_code, error_message, provider, failed_at
                FROM {outbox.attempts} WHERE message_id = %s ORDER BY id""",
            [id_],
        ).fetchall()
        # Unprepared: a migration may add a column while this session lasts.
        hold = cursor.execute(f"SELECT * FROM {outbox.holds} WHERE id = %s", [row["hold_id"]], prepare=False).fetchone()
    names = hidden(row[outbox.kind]) if parameters else None
    given = row.get("parameters")
    if isinstance(given, dict):
        row["parameters"] = {name: HIDDEN if names is None or name in names else given[name] for name in given}
    elif given is not None and (names is None or names):
        row["parameters"] = HIDDEN
    return {**row, "attempts": attempts, "hold": hold}


def _row(cursor: Cursor[dict[str, Any]], table: str, id_: UUID, parameters: bool) -> dict[str, Any] | None:
    """What the session's role may read of it. Unless ``parameters`` are wanted, their values stay in the database."""
    readable = columns(cursor, table)
    if parameters and readable.get("parameters") is False:
        raise RefusedError("parameters: the role of this database URL may not read them")
    wanted = [f'm."{name}"' for name, may in readable.items() if may or name == "parameters"]
    if not parameters and "parameters" in readable:
        wanted[wanted.index('m."parameters"')] = _NAMES if readable["parameters"] else f"'{HIDDEN}' AS parameters"
    return cursor.execute(f"SELECT {', '.join(wanted)} FROM {table} m WHERE m.id = %s", [id_]).fetchone()


def oldest_first_sql(outbox: Outbox, status: Status, conditions: Sequence[str]) -> str:
    """SELECTs the ids of up to ``%(limit)s`` messages in ``status``, those first that came into it first."""
    order = replace(BY_STATUS[status], descending=False)
    return f"SELECT id FROM ({page_sql(outbox, order, conditions)}) oldest"


def _order(wanted: Filter) -> Order:
    if wanted.entity is not None:
        return BY_AGE
    if wanted.only_status:
        return BY_STATUS[wanted.only_status]
    return BY_AGE if wanted.outbox is MAIL else BY_ID
