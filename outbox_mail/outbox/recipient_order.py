"""The queries that keep one recipient's messages in order, although kinds take turns and threads run concurrently.

A message does not start before an earlier due message to the same recipient. The claim enforces this, so it holds
whichever relay or worker has the two messages. ``deliver/thread_pool.py`` then gives the turn to the earlier one.

Messages are ordered by the time at which they first became due, and then by id.
"""

from __future__ import annotations

from collections.abc import Collection
from functools import cache
from typing import Any, Final, NamedTuple, cast
from uuid import UUID

from psycopg import Connection

from outbox_mail.outbox.claim_conditions import IS_SUSPECT, build_is_first_of_key_sql
from outbox_mail.outbox.holds.conditions import build_active_hold_ids_sql
from outbox_mail.outbox.holds.kinds import IS_BREAKER
from outbox_mail.outbox.records import Outbox, RecipientIndex, format_uuid_array
from outbox_mail.outbox.status import Status

MAX_WAIT_SECONDS: Final = 1.0
"""The longest wait for an earlier message that is being sent, or that cannot take its turn."""
MAX_DUE_MESSAGES: Final = 20
"""A recipient with more due messages is probably a shared mailbox, whose order would delay other people's email."""
MAX_DUE_MESSAGES_OF_ONE_KIND: Final = 5
"""The bound if only messages of the same kind are ahead. A burst of alerts to one address must not go one at a time."""
_FIRST_DUE_AT: Final = "greatest(m.created_at, m.send_at)"


class EarlierMessage(NamedTuple):
    """The message that another one must wait for."""

    id: UUID
    sending_seconds: float | None
    """The time since a worker claimed it, or None if it is PENDING."""
    admitted_by: str | None = None
    """The provider whose open circuit breaker has admitted the later message, and so admits this one."""


class EarlierMessageError(Exception):
    """A claimed message must not be sent yet, because an earlier one takes its place at a circuit breaker."""

    def __init__(self, earlier: EarlierMessage) -> None:
        super().__init__()
        self.earlier = earlier


def has_recipient_index(connection: Connection[Any], outbox: Outbox) -> bool:
    """Return whether the table has the index without which the queries of this module would read all of it."""
    query = f"""SELECT FROM pg_index i JOIN pg_class c ON c.oid = i.indexrelid
        WHERE i.indrelid = '{outbox.table}'::regclass AND c.relname = '{_get_index(outbox).name}' AND i.indisvalid"""
    return connection.execute(query).rowcount > 0


def _get_index(outbox: Outbox) -> RecipientIndex:
    if outbox.recipient_index is None:
        raise TypeError(f"the channel {outbox.name} has no recipient index")
    return outbox.recipient_index


def _build_due_messages_sql(outbox: Outbox, condition: str = "", *, limit: int) -> str:
    """Return the clauses, from FROM on, that read the due messages ``m`` with the same recipient as ``later``."""
    index = _get_index(outbox)
    # Reading backwards finds the live entries before those that a long transaction keeps from being removed.
    return f"""FROM {outbox.table} m
        WHERE {index.key.format(row="m.")} = later.recipient
            AND {index.condition.format(row="m.")} AND m.due_at <= now() {condition}
        ORDER BY m.{outbox.kind} DESC, m.due_at DESC LIMIT {limit}"""


def _build_later_sql(outbox: Outbox) -> str:
    """Return a subquery that gives the message ``m`` the alias ``later``, so that other messages can be ``m``."""
    return f"""(SELECT {_get_index(outbox).key.format(row="m.")} AS recipient, m.id, m.{outbox.kind} AS kind,
        {_FIRST_DUE_AT} AS first_due_at) later"""


def build_may_have_to_wait_sql(outbox: Outbox) -> str:
    """Return a condition that is true if the recipient of ``m`` has another due message, so that ``m`` may wait."""
    other = _build_due_messages_sql(outbox, "AND m.id <> later.id", limit=1)
    return f"EXISTS (SELECT FROM {_build_later_sql(outbox)} WHERE (SELECT true {other}))"


def build_earlier_message_sql(outbox: Outbox, *, counts_despite_hold: str | None = None) -> str:
    """Return an expression for the id of the oldest message that ``m`` must wait for, or NULL if it may start.

    The messages in the parameter ``passed_ids`` do not count. Nor do those that a turn would not help: they are on
    hold, have expired, wait for their ordering key, or must be delivered in isolation. ``counts_despite_hold`` is a
    condition on the earlier message, aliased as ``m``.
    """
    is_free = f"m.hold_id IS NULL OR m.hold_id <> ALL ({build_active_hold_ids_sql(outbox)})"
    if counts_despite_hold:
        is_free += f" OR {counts_despite_hold}"
    is_ahead = f"""({_FIRST_DUE_AT}, m.id) < (later.first_due_at, later.id)
        AND CASE m.status WHEN '{Status.SENDING}' THEN m.locked_at > now() - interval '{MAX_WAIT_SECONDS:g} s'
            ELSE m.id <> ALL (%(passed_ids)s::uuid[]) AND ({is_free})
                AND (m.expires_at IS NULL OR m.expires_at > now())
                AND {build_is_first_of_key_sql(outbox)} AND NOT {IS_SUSPECT} END"""
    return f"""(
        SELECT (array_agg(d.id ORDER BY d.first_due_at, d.id) FILTER (WHERE d.is_ahead))[1]
        FROM {_build_later_sql(outbox)} CROSS JOIN LATERAL (
            SELECT m.id, {_FIRST_DUE_AT} AS first_due_at, m.{outbox.kind} <> later.kind AS is_other_kind,
                {is_ahead} AS is_ahead
            {_build_due_messages_sql(outbox, limit=MAX_DUE_MESSAGES + 1)}) d
        HAVING count(*) <= CASE WHEN bool_or(d.is_ahead AND d.is_other_kind)
            THEN {MAX_DUE_MESSAGES} ELSE {MAX_DUE_MESSAGES_OF_ONE_KIND} END)"""


@cache
def _build_find_earlier_sql(outbox: Outbox) -> str:
    return f"""
        WITH found AS MATERIALIZED (
            SELECT m.id, CASE WHEN m.status = '{Status.PENDING}' AND m.hold_id IS NULL AND m.due_at <= now()
                THEN {build_earlier_message_sql(outbox)} END AS earlier_id
            FROM {outbox.table} m WHERE m.id = ANY (%(ids)s::uuid[]))
        SELECT l.id, l.earlier_id,
            (SELECT extract(epoch FROM now() - e.locked_at)::float8 FROM {outbox.table} e WHERE e.id = l.earlier_id)
        FROM found l WHERE l.earlier_id IS NOT NULL"""


def find_earlier_messages(
    connection: Connection[Any], outbox: Outbox, ids: Collection[UUID], *, passed_ids: Collection[UUID]
) -> dict[UUID, EarlierMessage]:
    """Map each of the messages that must wait for an earlier one to that message."""
    parameters = {"ids": format_uuid_array(ids), "passed_ids": format_uuid_array(passed_ids)}
    rows = connection.execute(_build_find_earlier_sql(outbox), parameters)
    return {id_: EarlierMessage(earlier_id, sending_seconds) for id_, earlier_id, sending_seconds in rows}


def reserve_earlier_message(connection: Connection[Any], outbox: Outbox, id_: UUID) -> bool:
    """Take a message out of its backlog and mark it as published, so that the caller can deliver it directly.

    Returns False if the message is locked or is not PENDING. If a hold has begun meanwhile, its claim fails as usual.
    """
    # Asynchronous commit is safe: if a crash undoes the update, the relay publishes the row.
    reserved = connection.execute(
        f"""UPDATE {outbox.table} m SET hold_id = NULL, published_at = now()
            WHERE m.id = (SELECT n.id FROM {outbox.table} n WHERE n.id = %s FOR UPDATE SKIP LOCKED)
                AND (m.status = '{Status.PENDING}') IS TRUE
            RETURNING set_config('synchronous_commit', 'off', true)""",
        [id_],
    )
    return reserved.rowcount == 1


def find_earlier_probe(
    connection: Connection[Any], outbox: Outbox, id_: UUID, *, provider: str, passed_ids: Collection[UUID]
) -> UUID | None:
    """Return the message that must precede one that a provider's open circuit breaker is about to let through.

    The claim ignores the messages that are parked under the breaker, but here they count. A message that the
    provider has rejected still does not, because it may be the cause of the failures. A failed connection leaves no
    history.
    """
    if outbox.recipient_index is None or not has_recipient_index(connection, outbox):
        return None
    waits_for_breaker = f"""m.failure_history IS NULL AND m.hold_id IN (
        SELECT h.id FROM {outbox.holds} h WHERE h.scope = 'provider' AND h.value = %(provider)s AND {IS_BREAKER})"""
    [(earlier_id,)] = connection.execute(
        f"""SELECT {build_earlier_message_sql(outbox, counts_despite_hold=waits_for_breaker)}
            FROM {outbox.table} m WHERE m.id = %(id)s""",
        {"id": id_, "provider": provider, "passed_ids": format_uuid_array(passed_ids)},
    ).fetchall()
    return cast("UUID | None", earlier_id)
