"""A log of the events that receivers processed. An event that is processed twice gets two rows."""

from typing import Any, Final, NamedTuple
from uuid import UUID

from psycopg import Connection

from outbox_mail.events import Event

_TABLE: Final = """
    CREATE TABLE IF NOT EXISTS bookings (
        place bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
        receiver text NOT NULL, event_id uuid NOT NULL, entity text NOT NULL, sequence int NOT NULL)"""


class Effect(NamedTuple):
    """A record that a receiver processed an event."""

    event_id: UUID
    entity: str
    sequence: int


def create_effect_table(connection: Connection[Any]) -> None:
    """Create the log table if it does not exist."""
    connection.execute(_TABLE)


def record_effect(connection: Connection[Any], receiver: str, event: Event) -> None:
    """Log that ``receiver`` processed ``event``. Call this in the transaction that adds the event to the inbox."""
    connection.execute(
        "INSERT INTO bookings (receiver, event_id, entity, sequence) VALUES (%s, %s, %s, %s)",
        [receiver, event.id, "/".join(event.entity), event.sequence],
    )


def fetch_last_position(connection: Connection[Any]) -> int:
    """Return the position of the latest entry, or 0 if the log is empty."""
    found = connection.execute("SELECT coalesce(max(place), 0) FROM bookings").fetchone()
    return int(found[0]) if found else 0


def count_effects(connection: Connection[Any], after: int) -> dict[str, int]:
    """Count each receiver's entries after the given position."""
    found = connection.execute("SELECT receiver, count(*) FROM bookings WHERE place > %s GROUP BY receiver", [after])
    return dict(found.fetchall())


def count_duplicates(connection: Connection[Any]) -> dict[str, int]:
    """Count the duplicate events that each receiver ignored."""
    return dict(connection.execute("SELECT consumer, sum(copies)::int FROM outbox_inbox GROUP BY consumer").fetchall())


def fetch_effects(connection: Connection[Any], receiver: str, after: int) -> list[Effect]:
    """Return a receiver's entries after the given position, oldest first."""
    found = connection.execute(
        "SELECT event_id, entity, sequence FROM bookings WHERE receiver = %s AND place > %s ORDER BY place",
        [receiver, after],
    )
    return [Effect(*row) for row in found.fetchall()]
