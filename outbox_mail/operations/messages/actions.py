"""What a person decides about messages: send again, don't send, seen and left. Who and why stay on the row."""

from __future__ import annotations

import time
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from typing import Any, Final, Protocol
from uuid import UUID

from psycopg import Connection
from psycopg.pq import TransactionStatus

from outbox_mail.constants import COUNTED_UP_TO
from outbox_mail.errors import NotFoundError, OutboxMailError, RefusedError, UsageError
from outbox_mail.events.outbox import EVENTS
from outbox_mail.mail.outbox import MAIL
from outbox_mail.operations.audit_log import of_filter
from outbox_mail.operations.filters import Filter, storable
from outbox_mail.operations.formatting import command
from outbox_mail.operations.messages.queries import TIMEOUT_SECONDS, oldest_first_sql
from outbox_mail.outbox import audit_log, transitions
from outbox_mail.outbox.db.timeouts import bounded
from outbox_mail.outbox.records import MAX_ERROR_MESSAGE_CHARS, Outbox
from outbox_mail.outbox.status import Status

DISCARDED: Final = "discarded"
SKIPPED: Final = "skipped"
DISMISSED_CODES: Final = ("cancelled", DISCARDED, SKIPPED)
"""Error codes of messages that an operator decided not to send."""
MAX_AT_ONCE: Final = 10_000
"""For who waits for an answer, as a browser does."""
MAX_FOUND: Final = 100_000
MAX_NOTE_CHARS: Final = 400
_LOOK_SECONDS: Final = 0.2


class Change(Protocol):
    """Does it to one message; False: it is in another status."""

    def __call__(self, connection: Connection[Any], outbox: Outbox, id_: UUID, /, *, reason: str) -> bool: ...


@dataclass(frozen=True, slots=True)
class Action:
    """One thing that can be done to a message in ``status``; ``done`` is the word for it afterwards."""

    name: str
    done: str
    status: Status
    change: Change


_NOTED: Final = f"""left(concat(%(reason)s::text, ' (was ', error_code, ': ', error_message, ')'),
                    {MAX_ERROR_MESSAGE_CHARS})"""


def _requeue(connection: Connection[Any], outbox: Outbox, id_: UUID, *, reason: str) -> bool:
    requeued = transitions.requeue(connection, outbox, id_, reason=reason)
    if requeued and outbox is EVENTS:
        # The Django admin imports this module without the service's dependencies.
        from outbox_mail.events.routes import list_routes, merge_routes  # noqa: PLC0415

        # Skip, cancel and discard clear the flag, which would let later events overtake this one if it fails again.
        # An erased event can never be delivered, so it must not block.
        blocking = [name for name, merged in merge_routes(list_routes(connection)).items() if merged.blocks]
        connection.execute(
            f"""UPDATE {outbox.table} m SET blocks = true WHERE m.id = %s AND NOT m.blocks AND m.destination = ANY (%s)
                AND NOT EXISTS (SELECT FROM outbox_events e WHERE e.id = m.event_id AND e.data IS NULL)""",
            [id_, blocking],
        )
    return requeued


def _skip(connection: Connection[Any], outbox: Outbox, id_: UUID, *, reason: str) -> bool:
    unblocked = connection.execute(
        f"""UPDATE {outbox.table} SET blocks = false, error_code = '{SKIPPED}', error_message = {_NOTED}
            WHERE id = %(id)s AND status = '{Status.FAILED}' AND blocks""",
        {"id": id_, "reason": reason},
    ).rowcount
    return unblocked == 1 or transitions.cancel(connection, outbox, id_, reason=reason)


def _discard(connection: Connection[Any], outbox: Outbox, id_: UUID, *, reason: str) -> bool:
    # Stays FAILED: another status would be a fifth. What it failed of is kept behind the note and in the attempts.
    unblocked = ", blocks = false" if outbox.blocks else ""
    return (
        connection.execute(
            f"""UPDATE {outbox.table} SET error_code = '{DISCARDED}', error_message = {_NOTED}{unblocked}
                WHERE id = %(id)s AND status = '{Status.FAILED}' AND error_code <> '{DISCARDED}'""",
            {"id": id_, "reason": reason},
        ).rowcount
        == 1
    )


REQUEUE: Final = Action("requeue", "requeued", Status.FAILED, _requeue)
"""FAILED → PENDING, due now or at its ``send_at``, with a fresh set of attempts; accepted addresses stay settled.

A filter matches a message with one of ``DISMISSED_CODES`` only if it names that code.
"""
CANCEL: Final = Action("cancel", "cancelled", Status.PENDING, transitions.cancel)
"""PENDING → FAILED ``cancelled``. What a worker has claimed can't be called back."""
DISCARD: Final = Action("discard", "discarded", Status.FAILED, _discard)
"""FAILED stays FAILED, coded ``discarded``: seen, and not to be sent. It can still be requeued until retention."""

SKIP: Final = Action("skip", "skipped", Status.FAILED, _skip)
"""For a channel whose dead letters keep the later ones of their ordering key waiting: these go on.

It stays FAILED, coded ``skipped``, and can be requeued. One that is PENDING is cancelled, when it is named by its id.
"""


def act(
    connection: Connection[Any],
    action: Action,
    id_: UUID,
    *,
    by: str,
    reason: str,
    outbox: Outbox = MAIL,
    wanted: Filter | None = None,
) -> None:
    """Apply ``action`` to one message, in its own transaction. See ``act_on_all`` for ``wanted``.

    Raises ``NotFoundError``, and ``RefusedError`` when the message is in another status.
    """
    note = _note(action, by, reason)
    with connection.transaction():
        done = _lock_if_eligible(connection, action, id_, wanted) and action.change(
            connection, outbox, id_, reason=note
        )
        if done:
            audit_log.note(
                connection, outbox, action.name, by=who(by), reason=why(reason), messages=1, message_ids=[id_]
            )
    if not done:
        raise refusal(connection, action, id_, outbox)


def refusal(connection: Connection[Any], action: Action, id_: UUID, outbox: Outbox = MAIL) -> OutboxMailError:
    """Why ``action`` was not done to a message: ``NotFoundError`` or ``RefusedError``."""
    row = connection.execute(f"SELECT status, error_code FROM {outbox.table} WHERE id = %s", [id_]).fetchone()
    if row is None:
        return NotFoundError(f"id: there is no message {id_}. It may have been removed by retention")
    found = f"{row[0]} {row[1]}" if row[1] and row[0] == Status.FAILED else row[0]
    which = f"{action.status} ones that keep others waiting" if action is SKIP else action.status
    return RefusedError(
        f"status: the message is {found}, only {which} can be {action.done}."
        f" Look at it: {command(outbox, 'show')} {id_}"
    )


def find(connection: Connection[Any], action: Action, wanted: Filter, *, limit: int) -> list[UUID]:
    """Return the ids of the oldest ``limit`` eligible messages, in the order of ``sort_within_ordering_keys``.

    Raises ``UsageError`` for a filter on another status or on an address that is none, ``OutboxMailError`` when the
    database needs too long.
    """
    if not 1 <= limit <= MAX_FOUND:
        raise UsageError("limit", f"{limit} is out of bounds", f"Give 1 to {MAX_FOUND}")
    sql, parameters = _matching(action, wanted)
    with bounded(connection, TIMEOUT_SECONDS, advice="Narrow the filter"):
        rows = connection.execute(sql, parameters | {"limit": limit}).fetchall()
        ids = sort_within_ordering_keys(connection, action, [row[0] for row in rows], wanted.outbox)
    if not rows or len(wanted.recipients) > 1:
        wanted.require_address()
    return ids


def sort_within_ordering_keys(
    connection: Connection[Any], action: Action, ids: Sequence[UUID], outbox: Outbox = MAIL
) -> list[UUID]:
    """Deduplicate ``ids`` and reorder those that share an ordering key; the others keep their positions.

    Workers keep running during a bulk action. Requeue goes first to last, so that no message overtakes an earlier one.
    Other actions go last to first, because cancelling the first message would release the next one.
    """
    rows = connection.execute(
        f"""SELECT id, ordering_key FROM {outbox.table} WHERE id = ANY (%s) AND ordering_key IS NOT NULL
            ORDER BY ordering_seq {"ASC" if action is REQUEUE else "DESC"}""",
        [list(ids)],
    ).fetchall()
    queues: defaultdict[str, deque[UUID]] = defaultdict(deque)
    for id_, key in rows:
        queues[key].append(id_)
    keys = dict(rows)
    return [queues[keys[id_]].popleft() if id_ in keys else id_ for id_ in dict.fromkeys(ids)]


def count(connection: Connection[Any], action: Action, wanted: Filter) -> int:
    """How many messages ``action`` can be done to now; no more than 100,001 are counted.

    Raises as ``find`` does.
    """
    sql, parameters = _matching(action, wanted)
    with bounded(connection, TIMEOUT_SECONDS, advice="Narrow the filter"):
        [(found,)] = connection.execute(
            f"SELECT count(*) FROM ({sql}) matching", parameters | {"limit": COUNTED_UP_TO + 1}
        ).fetchall()
    return int(found)


@dataclass(frozen=True, slots=True)
class Group:
    """Messages of one kind that failed alike, or that wait."""

    kind: str
    error_code: str | None
    messages: int
    example: UUID
    """The oldest."""


def groups(connection: Connection[Any], action: Action, ids: Sequence[UUID], outbox: Outbox = MAIL) -> list[Group]:
    """What ``action`` would be done to, were it done to ``ids`` now: the largest group first. Changes nothing."""
    rows = connection.execute(
        f"""SELECT m.{outbox.kind}, m.error_code, count(*), (array_agg(m.id ORDER BY m.created_at, m.id))[1]
            FROM {outbox.table} m WHERE m.id = ANY (%s) AND {_eligible_sql(action, None)}
            GROUP BY 1, 2 ORDER BY 3 DESC, 1, 2""",
        [list(ids)],
    )
    return [Group(*row) for row in rows]


def get_excluded_codes(action: Action, wanted: Filter | None) -> tuple[str, ...]:
    """Return the error codes that ``action`` leaves out. ``wanted`` is None for messages selected by id."""
    if action is REQUEUE and wanted is not None and wanted.error_code is None:
        return DISMISSED_CODES
    return (DISCARDED,) if action is DISCARD else ()


def _eligible_sql(action: Action, wanted: Filter | None) -> str:
    """Return the condition under which ``action`` applies to row ``m``, selected by ``wanted`` or, if None, by id."""
    excluded = (f"m.error_code <> '{code}'" for code in get_excluded_codes(action, wanted))
    eligible = " AND ".join([f"m.status = '{action.status}'", *excluded])
    if action is not SKIP:
        return eligible
    return f"{eligible} AND m.blocks" if wanted else f"({eligible} AND m.blocks OR m.status = '{Status.PENDING}')"


def _lock_if_eligible(connection: Connection[Any], action: Action, id_: UUID, wanted: Filter | None) -> bool:
    """Lock a message that ``wanted`` selected earlier, and return whether ``action`` still applies to it."""
    # A PENDING message stays selected even if a retry has changed its error code: leaving it out would send it.
    if wanted is None or action.status is Status.PENDING:
        return True
    row = connection.execute(
        f"SELECT {_eligible_sql(action, wanted)}, m.error_code FROM {wanted.outbox.table} m WHERE m.id = %s FOR UPDATE",
        [id_],
    ).fetchone()
    return row is not None and row[0] and wanted.error_code in {None, row[1]}


def _matching(action: Action, wanted: Filter) -> tuple[str, dict[str, Any]]:
    """SELECTs the ids of up to ``%(limit)s`` messages, the oldest first."""
    if wanted.status not in {None, action.status}:
        raise UsageError("status", f"only {action.status} messages can be {action.done}", "Leave the status out")
    conditions, parameters = replace(wanted, status=None).conditions()
    return oldest_first_sql(wanted.outbox, action.status, [_eligible_sql(action, wanted), *conditions]), parameters


def act_on_all(
    connection: Connection[Any],
    action: Action,
    ids: Sequence[UUID],
    *,
    by: str,
    reason: str,
    outbox: Outbox = MAIL,
    wanted: Filter | None = None,
    rate: float | None = None,
    on_progress: Callable[[int, int], object] | None = None,
    after_first: Callable[[UUID], None] | None = None,
) -> list[UUID]:
    """Do ``action`` to each message, each in a transaction of its own, and return those that it was done to.

    One that has changed its status meanwhile is left as it is; what was done stays done when the connection breaks.
    All are one entry in the journal, which names the filter ``wanted`` by which they were found. With ``wanted``, a
    FAILED message is also left out if an operator has since dismissed it, or its error code no longer matches.

    ``rate``: so many a second at most. ``on_progress(gone_through, total)`` is called after each message, and while
    one waits for its turn; when it returns False, the others are left. ``after_first`` is called with the first
    message that it was done to, when others follow; what it raises ends the work, too.
    """
    note = _note(action, by, reason)
    if rate is not None and not rate > 0:
        raise UsageError("rate", f"{rate:g} is too slow", "Give how many a second: 20")
    if not ids:
        return []

    def goes_on(number: int) -> bool:
        return on_progress is None or on_progress(number, len(ids)) is not False

    about = of_filter(wanted)
    with audit_log.noting(
        connection, outbox, action.name, by=who(by), reason=why(reason), about=about, message_ids=ids
    ) as done:
        next_at = 0.0
        for number, id_ in enumerate(ids):
            while (left := next_at - time.monotonic()) > 0:
                time.sleep(min(left, _LOOK_SECONDS))
                if not goes_on(number):
                    return done
            next_at = max(next_at, time.monotonic()) + (1 / rate if rate else 0)
            if _apply(connection, action, outbox, id_, note=note, wanted=wanted):
                done.append(id_)
                if after_first and len(done) == 1 and number + 1 < len(ids):
                    after_first(id_)
            if not goes_on(number + 1):
                break
    return done


def _apply(
    connection: Connection[Any], action: Action, outbox: Outbox, id_: UUID, *, note: str, wanted: Filter | None
) -> bool:
    """Change one message of a bulk action. The commit is asynchronous; the final audit log update flushes it."""
    with ExitStack() as stack:
        if connection.info.transaction_status is TransactionStatus.IDLE:
            stack.enter_context(connection.transaction())
            connection.execute("SET LOCAL synchronous_commit = off")
        return _lock_if_eligible(connection, action, id_, wanted) and action.change(
            connection, outbox, id_, reason=note
        )


def _note(action: Action, by: str, reason: str) -> str:
    return f"{action.done} by {who(by)}: {why(reason)}"


def who(by: str | None) -> str:
    """The name of the person who acts; None: a program that names nobody. Raises ``UsageError``."""
    return audit_log.UNNAMED if by is None else storable("by", by.strip(), most=100)


def why(reason: str | None) -> str:
    """The reason that a person gives; None: none. Raises ``UsageError``."""
    return "" if reason is None else storable("reason", reason.strip(), most=MAX_NOTE_CHARS)
