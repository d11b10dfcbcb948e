"""What the receivers did: a line for each effect. An event that took effect twice has two."""

from __future__ import annotations

from typing import Any, Final, NamedTuple
from uuid import UUID

from psycopg import Connection

from outbox_mail.events import Event

_TABLE: Final = """
    CREATE TABLE IF NOT EXISTS bookings (
        place bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
        receiver text NOT NULL, event_id uuid NOT NULL, entity text NOT NULL, sequence int NOT NULL)"""


class Booking(NamedTuple):
    """One effect."""

    event_id: UUID
    entity: str
    sequence: int


def open_books(connection: Connection[Any]) -> None:
    """Make the table, if it is missing."""
    connection.execute(_TABLE)


def book(connection: Connection[Any], receiver: str, event: Event) -> None:
    """The receiver's work, in the transaction that records the event in its inbox."""
    connection.execute(
        "INSERT INTO bookings (receiver, event_id, entity, sequence) VALUES (%s, %s, %s, %s)",
        [receiver, event.id, "/".join(event.entity), event.sequence],
    )


def last_place(connection: Connection[Any]) -> int:
    """After which the next bookings come."""
    found = connection.execute("SELECT coalesce(max(place), 0) FROM bookings").fetchone()
    return int(found[0]) if found else 0


def counts(connection: Connection[Any], after: int) -> dict[str, int]:
    """How many bookings each receiver has made."""
    found = connection.execute("SELECT receiver, count(*) FROM bookings WHERE place > %s GROUP BY receiver", [after])
    return dict(found.fetchall())


def copies(connection: Connection[Any]) -> dict[str, int]:
    """How many events came again to each receiver, and had no effect."""
    return dict(connection.execute("SELECT consumer, sum(copies)::int FROM outbox_inbox GROUP BY consumer").fetchall())


def bookings(connection: Connection[Any], receiver: str, after: int) -> list[Booking]:
    """In their order."""
    found = connection.execute(
        "SELECT event_id, entity, sequence FROM bookings WHERE receiver = %s AND place > %s ORDER BY place",
        [receiver, after],
    )
    return [Booking(*row) for row in found.fetchall()]
