"""Lets the application read the state of its events at each destination, in its own transaction."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any
from uuid import UUID

from outbox_mail.errors import InvalidRequestError
from outbox_mail.outbox.message_state import MessageState
from outbox_mail.outbox.status_queries import Entity, RequestedEntities, validate_entities, validate_ids
from outbox_mail.outbox.write.text_encoding import validate_single_line


@dataclass(frozen=True, slots=True, kw_only=True)
class EventWait:
    """An earlier event that holds up another one at the same destination."""

    entity: Entity
    """The ``(type, id)`` of the waiting event's own entity, or of one that it names in ``after``."""
    event_id: UUID | None
    """The entity's first unfinished event, or None if the destination's backfill has not yet passed the entity."""
    state: MessageState
    """The state of that event, such as ``"retrying"`` or ``"failed"``."""
    error: str | None
    """The text of the error that explains that state, or None."""


@dataclass(frozen=True, slots=True, kw_only=True)
class EventStatus:
    """The state of one event at one destination. It does not contain the event's data.

    If retention has removed all of an entity's deliveries to a destination that returned a remote id, one ``"sent"``
    status stands for them. Its ``event_id``, ``type``, ``created_at`` and ``sent_at`` are None.
    """

    event_id: UUID | None
    """The id that ``emit`` returned."""
    entity: Entity
    """The event's ``(type, id)``. It is your own value if you passed it, and otherwise has a string id."""
    type: str | None
    """The event's type."""
    sequence: int
    """The event's number within its entity, counted from 1."""
    destination: str | None
    """The name of the destination, or None for a new event to which no known destination subscribes."""
    state: MessageState
    """The state that the console shows, such as ``"waiting"``, ``"blocked"``, ``"sent"`` or ``"failed"``."""
    remote_id: str | None
    """The destination's current id for the entity, or None if it has returned none or the id is in doubt."""
    created_at: datetime | None
    """When the event was emitted. All times are in UTC."""
    sent_at: datetime | None
    """When the destination accepted the event, or None."""
    failed_at: datetime | None
    """When the delivery finally failed or was cancelled, or None."""
    error_code: str | None
    """The code of the error that explains the state, or None."""
    error: str | None
    """The text of that error, or None. Values that it quotes from the event's data are masked."""
    waiting_for: tuple[EventWait, ...] = ()
    """The earlier events that hold this one up, starting with those that have failed."""


@dataclass(frozen=True, slots=True, kw_only=True)
class EventStatusQuery:
    """The validated arguments of ``get_event_statuses``. An event must match each one that is not None."""

    entities: RequestedEntities | None
    ids: Sequence[UUID] | None
    destination: str | None
    latest: bool
    type_patterns: Sequence[str] | None
    """Patterns such as ``order.*``, one of which an event's type must match. They apply before ``latest``."""


def get_event_statuses(
    handle: Any,
    *,
    entities: Iterable[Entity] | None = None,
    ids: Iterable[UUID | str] | None = None,
    destination: str | None = None,
    latest: bool = False,
) -> list[EventStatus]:
    """Return the state of the matching events at each destination, oldest first for each entity."""
    query = build_event_status_query(entities=entities, ids=ids, destination=destination, latest=latest)
    return fetch_event_statuses(handle, query)


async def aget_event_statuses(
    handle: Any,
    *,
    entities: Iterable[Entity] | None = None,
    ids: Iterable[UUID | str] | None = None,
    destination: str | None = None,
    latest: bool = False,
) -> list[EventStatus]:
    """Like ``get_event_statuses``, but for an asynchronous connection or session."""
    query = build_event_status_query(entities=entities, ids=ids, destination=destination, latest=latest)
    return await afetch_event_statuses(handle, query)


def build_event_status_query(
    *,
    entities: Iterable[Entity] | None = None,
    ids: Iterable[UUID | str] | None = None,
    destination: str | None = None,
    latest: bool = False,
    type_patterns: Sequence[str] | None = None,
) -> EventStatusQuery:
    """Validate the arguments of ``get_event_statuses``. Raises ``InvalidRequestError`` if one is invalid."""
    if entities is None and ids is None:
        raise InvalidRequestError("entities", "no events are selected", "Pass entities or ids")
    if destination is not None:
        destination = validate_single_line("destination", destination, 255)
    return EventStatusQuery(
        entities=validate_entities(entities),
        ids=validate_ids(ids),
        destination=destination,
        latest=latest,
        type_patterns=type_patterns,
    )


def fetch_event_statuses(handle: Any, query: EventStatusQuery) -> list[EventStatus]:
    """Run a status query on a synchronous connection or session."""
    raise NotImplementedError


async def afetch_event_statuses(handle: Any, query: EventStatusQuery) -> list[EventStatus]:
    """Run a status query on an asynchronous connection or session."""
    raise NotImplementedError
