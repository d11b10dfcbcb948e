"""Compares the events that the shop emitted with what each receiver did."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from psycopg import Connection

from examples.demo.receivers import effect_log
from outbox_mail.events.destination_status import standings

WANTED: Final = {"erp": "order.", "invoicing": "order.", "marketplace": "stock."}
"""By receiver, how the types of its events begin; ``receivers/destinations.toml`` says the same."""

_EVENTS: Final = """
    SELECT e.type, e.entity_type || '/' || e.entity_id, e.seq, d.status, d.error_code
    FROM outbox_events e LEFT JOIN outbox_event_deliveries d ON d.event_id = e.id AND d.destination = %s
    WHERE e.position > %s AND starts_with(e.type, %s) ORDER BY e.position"""
_UNFINISHED: Final = """
    SELECT e.id FROM outbox_events e LEFT JOIN outbox_event_deliveries d ON d.event_id = e.id
    WHERE e.position > %s AND (e.routed_at IS NULL OR d.status IN ('PENDING', 'SENDING'))"""


class Standing(NamedTuple):
    """One destination at one moment."""

    destination: str
    state: str
    waiting: int
    taken: int


class Emitted(NamedTuple):
    """An event that was committed, and how its delivery to one destination ended."""

    type: str
    entity: str
    sequence: int
    status: str | None
    error_code: str | None


@dataclass
class Arrivals:
    """What one destination got."""

    destination: str
    emitted: int
    taken: int
    """Events that took effect."""
    repeated: int
    """Copies, which had none."""
    problems: list[str] = field(default_factory=list)


class Ledger:
    """Begins with the run: made before anything is sent. For one thread."""

    def __init__(self, shop: Connection[Any], receivers: Connection[Any]) -> None:
        self._shop, self._receivers = shop, receivers
        self._left_over = {row[0] for row in shop.execute(_UNFINISHED, [0]).fetchall()}
        last = shop.execute("SELECT coalesce(max(position), 0) FROM outbox_events").fetchone()
        self._position = last[0] if last else 0
        self._place = effect_log.last_place(receivers)
        self._copies = effect_log.copies(receivers)

    def unfinished(self) -> int:
        """How many deliveries are not final."""
        return len(self._shop.execute(_UNFINISHED, [self._position]).fetchall())

    def standings(self) -> Sequence[Standing]:
        """How each destination stands."""
        taken = effect_log.counts(self._receivers, self._place)
        return [
            Standing(each.destination, each.in_words, each.waiting, taken.get(each.destination, 0))
            for each in standings(self._shop)
        ]

    def arrivals(self) -> list[Arrivals]:
        """The verdict on each destination."""
        copies = effect_log.copies(self._receivers)
        found = []
        for name, beginning in WANTED.items():
            rows = self._shop.execute(_EVENTS, [name, self._position, beginning]).fetchall()
            booked = [
                booking
                for booking in effect_log.bookings(self._receivers, name, self._place)
                if booking.event_id not in self._left_over
            ]
            repeated = copies.get(name, 0) - self._copies.get(name, 0)
            found.append(judge(name, [Emitted(*row) for row in rows], booked, repeated))
        return found


def judge(name: str, emitted: Sequence[Emitted], booked: Sequence[effect_log.Booking], repeated: int) -> Arrivals:
    """Each entity's events must have taken effect once, in the order in which they were committed."""
    must, did = _by_entity(emitted), _by_entity(booked)
    accepted = _by_entity(event for event in emitted if event.status == "SENT")
    failed = [event for event in emitted if event.status == "FAILED"]
    problems = [f"{event.entity}: {event.sequence} FAILED {event.error_code}" for event in failed]
    for entity in must | did:
        took, expected = did[entity], must[entity][: max(len(did[entity]), len(accepted[entity]))]
        if took != expected:
            problems.append(f"{entity}: {took} took effect instead of {expected}")
    return Arrivals(name, len(emitted), len(booked), repeated, [f"{name}, {problem}" for problem in problems])


def _by_entity(events: Iterable[Emitted | effect_log.Booking]) -> defaultdict[str, list[int]]:
    found = defaultdict(list)
    for event in events:
        found[event.entity].append(event.sequence)
    return found
