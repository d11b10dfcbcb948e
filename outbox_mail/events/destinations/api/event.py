"""The event that an API destination passes to its function."""

import math
import time
from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from typing import Self
from uuid import UUID

from outbox_mail.events.event import DeliveryDetails, Event, OutgoingEvent


@dataclass(frozen=True, slots=True, kw_only=True)
class ApiEvent(Event):
    """An event with information about earlier deliveries to the same destination."""

    may_be_duplicate: bool = False
    """Whether an earlier attempt for the entity may have taken effect. If so, look for the document first."""
    remote_id: str | None = None
    """The id that the function most recently returned for an event of this entity, or None after ``DELETED``."""
    related_remote_ids: Mapping[tuple[str, str], str] = field(default_factory=dict, hash=False)
    """The remote ids of the entities in ``after`` and ``requires``, keyed by type and id as strings."""
    deadline_at: float = field(default=math.inf, repr=False, compare=False)
    """The time by which the function must return, as a ``time.monotonic()`` value."""
    idempotency_key: str = ""
    """The key to send to the API. It is ``id`` at first, and changes only after a definite rejection."""
    delivery: DeliveryDetails | None = field(default=None, repr=False, compare=False)
    """Internal, for ``Sync``."""

    def __post_init__(self) -> None:
        if not self.idempotency_key:
            object.__setattr__(self, "idempotency_key", self.id)

    @classmethod
    def from_outgoing_event(cls, event: OutgoingEvent, deadline_at: float) -> Self:
        """Create the event for one call of the function, with its own copy of the data."""
        received = event.to_received_event()
        return cls(
            **{each.name: getattr(received, each.name) for each in fields(Event)},
            may_be_duplicate=event.may_be_duplicate,
            remote_id=event.remote_id,
            related_remote_ids=dict(event.related_remote_ids),
            deadline_at=deadline_at,
            idempotency_key=event.renewed_idempotency_key or received.id,
            delivery=event.delivery,
        )

    def get_related_remote_id(self, entity_type: str, entity_id: str | int | UUID) -> str | None:
        """Return the remote id of an entity in ``after`` or ``requires``, or None if the destination returned none."""
        return self.related_remote_ids.get((entity_type, str(entity_id)))

    @property
    def remaining_seconds(self) -> float:
        """The time left until the deadline. Use it as the timeout of calls that do not go through the client."""
        return max(0.0, self.deadline_at - time.monotonic())
