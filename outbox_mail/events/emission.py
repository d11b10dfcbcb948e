"""What producers call: an event in their own transaction, and nothing else."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Unpack
from uuid import UUID

from outbox_mail.events.insert import write_events
from outbox_mail.events.request import Data, Details, Entity, EventRequest, checked_row
from outbox_mail.outbox.write.drivers import can_copy
from outbox_mail.outbox.write.options import rows_of
from outbox_mail.outbox.write.rows import COPY_ROWS
from outbox_mail.outbox.write.statements import Statements, run_statements, run_statements_async


def emit(
    handle: Any,
    type: str,  # noqa: A002 - what CloudEvents calls it
    data: Data,
    *,
    entity: Entity,
    **details: Unpack[Details],
) -> UUID:
    """Tell what happened, in the transaction of ``handle``, and return the event's id.

    ``emit(session, "order.cancelled", {"order": 42, "reason": "unpaid"}, entity=("order", 42))``

    One statement on the connection that is already there; it never commits, flushes or connects. Commit, and every
    destination that wants the event gets it; roll back, and nothing happened. ``handle`` is what ``enqueue`` takes.

    ``type``, ``version=1``
        What happened, as words with dots between them, and which schema ``data`` has.
    ``data``
        JSON values by name, or a pydantic model; 64 KiB at most. Dates and the like become text, as for ``enqueue``.
        ``event_type`` declares what fits. Other systems keep what they get: pass ids of people, not their names and
        addresses.
    ``entity``
        What it happened to, as (type, id). Each destination gets the events of one entity in the order of their
        commits, numbered 1, 2, 3 and so on.
    ``occurred_at``
        When it happened, if that was before this transaction: an aware datetime.
    ``idempotency_key``
        Emitting again with the same key writes nothing, and returns the first event's id. If that one has another type
        or entity, ``IdempotencyKeyError`` is raised. Unique while the row lives, that is until retention removes it. If
        two calls use a key at the same moment for different entities, or in autocommit, one of them may fail with a
        unique violation.
    ``priority=Priority.NORMAL``
        Which events a destination gets first when it has fallen behind; those of one entity stay in order.

    The entity is locked until the transaction ends: whoever emits for it meanwhile waits, and in REPEATABLE READ gets a
    serialization failure (SQLSTATE 40001). So emit late in a transaction, and for several entities in a fixed order.

    Raises ``InvalidRequestError`` naming the argument, before anything is written. The driver's errors pass through.
    """
    row = checked_row({"type": type, "data": data, "entity": entity, **details})
    return run_statements(handle, write_events([row]))[0]


async def aemit(
    handle: Any,
    type: str,  # noqa: A002 - as in emit
    data: Data,
    *,
    entity: Entity,
    **details: Unpack[Details],
) -> UUID:
    """``emit`` on a SQLAlchemy ``AsyncSession`` or ``AsyncConnection``, or a psycopg ``AsyncConnection``."""
    row = checked_row({"type": type, "data": data, "entity": entity, **details})
    return (await run_statements_async(handle, write_events([row])))[0]


def emit_many(handle: Any, events: Iterable[EventRequest]) -> list[UUID]:
    """Tell of many events by one statement; returns their ids in the same order.

    Each element has the arguments of ``emit`` by name, whose promises hold for all of them together: a bad one refuses
    all, and the error names it (``events[3].data.total``). An empty list does nothing.
    """
    return run_statements(handle, _many(handle, events))


async def aemit_many(handle: Any, events: Iterable[EventRequest]) -> list[UUID]:
    """``emit_many`` on the handles of ``aemit``."""
    return await run_statements_async(handle, _many(handle, events))


def _many(handle: Any, events: Iterable[EventRequest]) -> Statements:
    rows = rows_of("events", events, "emit", checked_row)
    return write_events(rows, copies=len(rows) >= COPY_ROWS and can_copy(handle, after_others=True))
