"""Explain which related entities a delivery is waiting for."""

from __future__ import annotations

from typing import Any, Final, NamedTuple
from uuid import UUID

from psycopg import Connection

from outbox_mail.events.outbox import EVENTS
from outbox_mail.events.related_entities import AWAITING_BACKFILL_SQL, BLOCKERS_SQL
from outbox_mail.outbox.status import Status

_WAITS_SQL: Final = f"""
    SELECT w.* FROM {EVENTS.table} m CROSS JOIN LATERAL (
        SELECT b.entity, b.event_id, b.status FROM ({BLOCKERS_SQL}) b
        UNION ALL SELECT b.entity, NULL, NULL FROM ({AWAITING_BACKFILL_SQL}) b) w
    WHERE m.id = %s AND m.status = '{Status.PENDING}' AND m.has_related_entities
    ORDER BY w.status = '{Status.FAILED}' DESC NULLS LAST, w.entity LIMIT 20"""


class RelatedWait(NamedTuple):
    """A related entity that holds up a delivery."""

    entity: str
    """The entity, as ``type:id``."""
    event_id: UUID | None
    """The entity's first unfinished event, or None if the destination's backfill has not passed the entity."""
    status: str | None
    """The status of that event's delivery to the same destination."""

    @property
    def description(self) -> str:
        """The cause of the wait as display text, which continues the words "waiting for"."""
        if self.event_id is None:
            return f"the backfill to reach {self.entity}"
        if self.status == Status.FAILED:
            return f"{self.entity}, whose event {self.event_id} failed and must be requeued or skipped"
        return f"{self.entity}, whose event {self.event_id} is {self.status}"


def list_related_waits(connection: Connection[Any], delivery_id: UUID) -> list[RelatedWait]:
    """Return the first 20 related entities that a PENDING delivery waits for, starting with the dead letters."""
    return [RelatedWait(*row) for row in connection.execute(_WAITS_SQL, [delivery_id])]
