"""Integration events as a channel of the outbox: how a row becomes an event on its way to one destination."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, fields
from datetime import datetime
from typing import Any, Final
from uuid import UUID

from psycopg import Connection

from outbox_mail.errors import BusyError, DeliveryError, ErrorClass, HeldError, ProviderError
from outbox_mail.events.destinations.base import Capabilities
from outbox_mail.events.event import Outgoing
from outbox_mail.events.missing_destinations import ERROR_CODE
from outbox_mail.events.outbox import EVENTS
from outbox_mail.outbox.deliver.channel import DeliveryPolicy
from outbox_mail.outbox.deliver.claimed_row import ClaimedMessage
from outbox_mail.outbox.deliver.provider import Deadline, Provider, SendResult
from outbox_mail.outbox.records import Outbox


@dataclass(frozen=True, slots=True, kw_only=True)
class EventMessage(ClaimedMessage):
    """An event that one destination is to get, as it was claimed."""

    type: str
    event_id: UUID
    destination: str
    ordering_seq: int
    event: Any
    """The rest of it; whatever stands in the row."""

    @property
    def kind(self) -> str:
        """Its type."""
        return self.type

    def get_subject(self, recipients: Sequence[str]) -> str:  # noqa: ARG002 - always the destination
        """Return the ordering key, which identifies the entity."""
        return self.ordering_key or str(self.id)

    def get_traits(self) -> dict[str, str]:
        """Return the event type and the entity."""
        return {"kind": self.type, "entity": self.ordering_key or ""}


_COLUMNS: Final = tuple(each.name for each in fields(EventMessage))
_MISSING_RETRY_SECONDS: Final = 1.0


@dataclass(frozen=True, slots=True)
class EventChannel:
    """The channel. One instance serves all threads of a process."""

    source: str
    """Who sends the events, as their receivers know it."""
    outbox: Outbox = EVENTS

    def at_most_once(self) -> Sequence[str]:
        """None: a receiver knows an event that comes again by its id."""
        return ()

    def policy(self, kind: str) -> DeliveryPolicy:  # noqa: ARG002 - all alike
        """As the settings say. A receiver knows copies by their id, and may answer 404 or 502 to one event alone."""
        return DeliveryPolicy(copies_matter=False, waits_alone=False)

    def read(self, row: Mapping[str, Any]) -> EventMessage:
        """The event of a claimed row."""
        return EventMessage(**{name: row[name] for name in _COLUMNS})

    def prepare(self, message: EventMessage) -> Outgoing:
        """As it leaves. Raises ``DeliveryError`` when the event itself is gone, was forgotten, or is no event."""
        try:
            event = message.event
            if event["data"] is None:
                raise DeliveryError("event_forgotten", "What it said was erased: it can't be sent any more")
            return Outgoing(
                id=message.event_id,
                source=self.source,
                type=message.type,
                version=event["version"],
                entity=(event["entity_type"], event["entity_id"]),
                sequence=message.ordering_seq,
                occurred_at=datetime.fromisoformat(event["occurred_at"]),
                data=event["data"],
                destination=message.destination,
                # An INSERT by hand may bring anything, and no event is lost for its trace.
                trace_context=message.trace_context if isinstance(message.trace_context, dict) else None,
            )
        except (TypeError, KeyError, ValueError) as error:
            raise DeliveryError("event_unreadable", f"{type(error).__name__} while reading it from its table") from None

    def find_same_limit(
        self,
        connection: Connection[Any],
        routes: Any,  # noqa: ARG002 - each row names its own
        message: EventMessage,
        busy: BusyError,  # noqa: ARG002 - every limit is a destination's
        ids: Collection[UUID],
    ) -> list[UUID]:
        """Those for the same destination."""
        rows = connection.execute(
            "SELECT id FROM outbox_event_deliveries WHERE id = ANY (%s) AND destination = %s",
            [list(ids), message.destination],
        )
        return [id_ for (id_,) in rows]


@dataclass(frozen=True, slots=True)
class Routes:
    """A row names its destination: there is one way."""

    providers: Sequence[str]

    def order(self, message: EventMessage, recipients: Sequence[str]) -> Sequence[str]:  # noqa: ARG002
        """No other steps in."""
        return (message.destination,)


class Takers(dict[str, Provider]):
    """The destinations by name. Events for one that is not in this worker's file are left to other workers."""

    def __missing__(self, name: str) -> Provider:
        return _Missing(name)


@dataclass(frozen=True, slots=True)
class _Missing:
    name: str
    capabilities: Capabilities = field(default_factory=Capabilities)

    def send(self, event: Outgoing, deadline: Deadline) -> SendResult:  # noqa: ARG002
        """Release the event without counting an attempt or affecting the destination's circuit breaker."""
        cause = ProviderError(
            ERROR_CODE,
            f"{self.name} is not in this worker's destinations file. Add the destination, or cancel its events",
            error_class=ErrorClass.OPERATOR,
        )
        cause.provider = self.name
        raise HeldError(self.name, cause=cause, retry_after_seconds=_MISSING_RETRY_SECONDS)

    def close(self) -> None:
        """There is nothing."""
