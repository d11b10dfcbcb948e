"""Erasing what events say of somebody, so that their numbers still have no gaps."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final
from uuid import UUID

from psycopg import Connection

from outbox_mail.events.outbox import EVENTS
from outbox_mail.operations.filters import storable
from outbox_mail.operations.messages.actions import who, why
from outbox_mail.operations.privacy import erasure_log
from outbox_mail.outbox import audit_log
from outbox_mail.outbox.db.connections import patient
from outbox_mail.outbox.db.locks import AdvisoryLock
from outbox_mail.outbox.db.timeouts import BY_INDEX, set_for_transaction
from outbox_mail.outbox.status import Status

_OF_ENTITY: Final = "{0}.entity_type = %(type)s AND {0}.entity_id = %(id)s"
_UNFINISHED: Final = f"d.status IN ('{Status.PENDING}', '{Status.SENDING}')"

_BY_ID: Final = "{0}.id = ANY (%(ids)s)"

# Where no destination is set up, events wait for one for ever. With one, some are always kept that have gone their way;
# those erased here are marked so, too, and say nothing of that.
_FORGET: Final = f"""
    WITH forgotten AS (
        UPDATE outbox_events e SET data = NULL, trace_context = NULL, routed_at = coalesce(e.routed_at, now())
        WHERE {{which}} AND e.data IS NOT NULL
            AND (e.routed_at IS NOT NULL OR NOT EXISTS (
                SELECT FROM outbox_events r WHERE r.routed_at IS NOT NULL AND r.data IS NOT NULL))
            AND NOT EXISTS (SELECT FROM {EVENTS.table} d WHERE d.event_id = e.id AND {_UNFINISHED})
        RETURNING e.id),
    deliveries AS (
        UPDATE {EVENTS.table} d SET error_message = NULL, outcomes = NULL, blocks = false
        WHERE d.event_id IN (SELECT f.id FROM forgotten f) RETURNING d.id),
    attempts AS (DELETE FROM {EVENTS.attempts} a WHERE a.message_id IN (SELECT d.id FROM deliveries d)),
    archived AS (
        UPDATE {EVENTS.archive} d SET error_message = NULL, outcomes = NULL
        WHERE d.event_id IN (SELECT f.id FROM forgotten f))
    SELECT f.id FROM forgotten f"""

_WAITING: Final = f"""
    SELECT coalesce(d.destination, ''), count(*) FROM outbox_events e
        LEFT JOIN {EVENTS.table} d ON d.event_id = e.id AND {_UNFINISHED}
    WHERE {_OF_ENTITY.format("e")} AND e.data IS NOT NULL AND (e.routed_at IS NULL OR d.id IS NOT NULL)
    GROUP BY 1 ORDER BY 1"""

_TOLD: Final = f"""
    SELECT d.destination FROM {EVENTS.table} d WHERE {_OF_ENTITY.format("d")} AND d.status = '{Status.SENT}'
    UNION SELECT d.destination FROM outbox_events e JOIN {EVENTS.archive} d ON d.event_id = e.id
    WHERE {_OF_ENTITY.format("e")} AND d.status = '{Status.SENT}' ORDER BY 1"""


@dataclass(frozen=True, slots=True)
class Forgotten:
    """What became of an entity's events."""

    entity: tuple[str, str]
    events: int
    """So many say nothing any more."""
    waiting: Sequence[tuple[str, int]]
    """Destinations for which some still wait, and how many: these stay as they are. No name: not routed yet."""
    told: Sequence[str]
    """Destinations that have taken some: what they keep is theirs to erase."""


def forget(
    connection: Connection[Any],
    entity: tuple[str, str],
    *,
    by: str | None = None,
    reason: str | None = None,
    listed_in: str = "",
) -> Forgotten:
    """Erase the data of an entity's events, and what destinations answered to them.

    The events stay with their type, number and times, so that nothing is missing in the entity's order. They can't be
    sent again: dead letters among them keep nobody waiting. Those that still wait for a destination are left, unless no
    event ever went to one.

    The journal keeps who did it and why, of the entity its type alone, and the events' ids. The file ``listed_in`` gets
    these, too: see ``erase_again``.
    """
    parameters = {"type": storable("entity", entity[0]), "id": storable("entity", entity[1])}
    about = {"entity": entity[0]}
    events = _forget(connection, _OF_ENTITY, parameters, by=by, reason=reason, about=about, listed_in=listed_in)
    waiting = connection.execute(_WAITING, parameters).fetchall()
    told = [name for (name,) in connection.execute(_TOLD, parameters)]
    return Forgotten(entity, len(events), waiting, told)


def say_something(connection: Connection[Any], ids: Sequence[UUID]) -> list[UUID]:
    """Those of these events whose data is there."""
    rows = connection.execute(
        f"SELECT e.id FROM outbox_events e WHERE {_BY_ID.format('e')} AND e.data IS NOT NULL ORDER BY e.id",
        {"ids": list(ids)},
    )
    return [id_ for (id_,) in rows]


def forget_again(
    connection: Connection[Any],
    ids: Sequence[UUID],
    *,
    by: str | None = None,
    reason: str | None = None,
    listed_in: str = "",
) -> list[UUID]:
    """As ``forget``, for events by their ids; returns those that say nothing any more."""
    return _forget(connection, _BY_ID, {"ids": list(ids)}, by=by, reason=reason, about={}, listed_in=listed_in)


def _forget(
    connection: Connection[Any],
    which: str,
    parameters: Mapping[str, object],
    *,
    by: str | None,
    reason: str | None,
    about: Mapping[str, str],
    listed_in: str,
) -> list[UUID]:
    by, reason = who(by), why(reason)
    with patient(connection), connection.transaction():
        set_for_transaction(connection, {"statement_timeout": "0", **BY_INDEX})
        # The relay must not be sending them on meanwhile.
        connection.execute("SELECT pg_advisory_xact_lock(%s)", [AdvisoryLock.ROUTING])
        found = connection.execute(_FORGET.format(which=which.format("e")), parameters)
        ids = [id_ for (id_,) in found]
        audit_log.note(
            connection,
            EVENTS,
            erasure_log.FORGET,
            by=by,
            reason=reason,
            about=about,
            messages=len(ids),
            message_ids=ids,
        )
        erasure_log.add(listed_in, EVENTS.name, erasure_log.FORGET, ids)
    return ids
