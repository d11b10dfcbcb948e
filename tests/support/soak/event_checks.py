"""Reconcile the emitted events with the tables and with what each destination received."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from typing import Any, Final, NamedTuple
from uuid import UUID

from tests.support.soak.event_producer import EmittedEvents
from tests.support.soak.receiver import EventRecord

_MAX_DETAILS: Final = 20
"""Maximum number of violations that are described individually."""
_Violation = tuple[str, object]


class DeliveryRow(NamedTuple):
    """The final state of one event's delivery to one destination."""

    event_id: UUID
    destination: str
    status: str
    unknown: int = 0
    """Number of attempts with an unknown outcome."""
    error_code: str | None = None


class DestinationLog(NamedTuple):
    """The events that one destination received, in order."""

    requests: Sequence[EventRecord]
    """Every request, accepted or not."""
    accepted: Sequence[EventRecord]
    """Every event that took effect, including duplicates."""
    is_consumer: bool = False
    """The Python consumer has an inbox, so nothing may take effect twice. Poison events crash it."""
    earlier_events: frozenset[UUID] | None = None
    """For a destination added during the run, the events that predate it. It need not receive them."""


@dataclass(slots=True)
class EventSummary:
    """Event counts, named as in the JSON report. Every field before ``committed`` must be 0."""

    lost: int = 0
    """Committed events without a delivery to one of the initial destinations."""
    waiting: int = 0
    dead_letters: int = 0
    """FAILED deliveries. A fault that causes dead letters requeues them when it ends."""
    sent_but_unrecorded: int = 0
    recorded_but_unsent: int = 0
    rolled_back_but_there: int = 0
    misnumbered: int = 0
    """Orders whose events are not numbered 1, 2, 3 and so on."""
    wrong_order: int = 0
    """Orders whose events first reached a destination out of sequence, or with gaps."""
    before_related: int = 0
    """Deliveries that arrived before an event that one of their related entities had when they were emitted."""
    copies_without_need: int = 0
    """Deliveries with more duplicates than attempts with an unknown outcome."""
    twice_in_effect: int = 0
    """Events that the consumer processed twice despite its inbox."""
    skipped: int = 0
    """Events committed after a destination was added that have no delivery to it."""
    healthy_marked_poison: int = 0
    poison_not_detected: int = 0
    """Poison events whose delivery to the consumer did not end FAILED ``poison``."""

    committed: int = 0
    rolled_back: int = 0
    orders: int = 0
    with_prerequisites: int = 0
    """Committed events whose related entities had events."""
    accepted: int = 0
    """Total over all destinations."""
    copies: int = 0
    details: list[str] = field(default_factory=list)
    """Descriptions of the first violations."""

    def find_violations(self) -> dict[str, int]:
        """Return the counts that must be 0 but are not."""
        names = list(self.as_json())
        return {name: count for name in names[: names.index("committed")] if (count := getattr(self, name))}

    def as_json(self) -> dict[str, Any]:
        """Return all fields as a JSON object."""
        return asdict(self)


def check_events(
    emitted: EmittedEvents,
    events: Iterable[EventRecord],
    deliveries: Iterable[DeliveryRow],
    logs: Mapping[str, DestinationLog],
) -> EventSummary:
    """Check the event guarantees. ``events`` and ``deliveries`` are whole tables; ``logs`` is keyed by destination."""
    rows = {(row.event_id, row.destination): row for row in deliveries}
    stored = {event.id: event for event in events}
    # An in-doubt transaction committed if its rows exist.
    committed = emitted.committed | (emitted.in_doubt & stored.keys())
    counts = {name: Counter(record.id for record in log.accepted) for name, log in logs.items()}
    orders: dict[int, list[EventRecord]] = defaultdict(list)
    for event in stored.values():
        orders[event.order].append(event)
    result = EventSummary(
        committed=len(committed),
        rolled_back=len(emitted.rolled_back),
        orders=len(orders),
        with_prerequisites=sum(bool(emitted.prerequisites.get(id_)) for id_ in committed),
        accepted=sum(map(len, counts.values())),
        copies=sum(count.total() - len(count) for count in counts.values()),
    )
    for name, detail in (
        *_check_rollbacks(committed, stored.keys(), counts),
        *_check_deliveries(committed, emitted.poison, rows, logs, counts),
        *_check_numbering(orders),
        *_check_ordering(orders, emitted.poison, logs),
        *_check_related_entities(emitted.prerequisites, logs),
    ):
        setattr(result, name, getattr(result, name) + 1)
        if len(result.details) < _MAX_DETAILS:
            result.details.append(f"events: {name}: {detail}")
    return result


def _check_rollbacks(
    committed: set[UUID], stored: Iterable[UUID], counts: Mapping[str, Counter[UUID]]
) -> Iterator[_Violation]:
    for id_ in {*stored, *(id_ for count in counts.values() for id_ in count)} - committed:
        yield "rolled_back_but_there", id_


def _check_deliveries(
    committed: set[UUID],
    poison: set[UUID],
    rows: Mapping[tuple[UUID, str], DeliveryRow],
    logs: Mapping[str, DestinationLog],
    counts: Mapping[str, Counter[UUID]],
) -> Iterator[_Violation]:
    for name, log in logs.items():
        for id_ in committed:
            row = rows.get((id_, name))
            if row is None:
                if log.earlier_events is None:
                    yield "lost", (name, id_)
                elif id_ not in log.earlier_events:
                    yield "skipped", (name, id_)
            elif not (log.is_consumer and id_ in poison):
                yield from _check_healthy_delivery(row, counts[name][id_], log)
            elif (row.status, row.error_code) != ("FAILED", "poison"):
                yield "poison_not_detected", row


def _check_healthy_delivery(row: DeliveryRow, count: int, log: DestinationLog) -> Iterator[_Violation]:
    if (row.status, row.error_code) == ("FAILED", "poison"):
        yield "healthy_marked_poison", row
    if row.status != "SENT":
        yield "sent_but_unrecorded" if count else "dead_letters" if row.status == "FAILED" else "waiting", row
    elif not count:
        yield "recorded_but_unsent", row
    if log.is_consumer and count > 1:
        yield "twice_in_effect", row
    elif count > 1 + row.unknown:
        yield "copies_without_need", (row, count)


def _check_numbering(orders: Mapping[int, Sequence[EventRecord]]) -> Iterator[_Violation]:
    for order, events in orders.items():
        numbers = sorted(event.number for event in events)
        if numbers != list(range(1, len(events) + 1)):
            yield "misnumbered", (order, numbers)


def _check_ordering(
    orders: Mapping[int, Sequence[EventRecord]], poison: set[UUID], logs: Mapping[str, DestinationLog]
) -> Iterator[_Violation]:
    for name, log in logs.items():
        received: dict[int, list[int]] = defaultdict(list)
        for record in dict.fromkeys(log.requests):
            received[record.order].append(record.number)
        optional = poison if log.is_consumer else log.earlier_events or frozenset()
        for order, events in orders.items():
            # A new destination may join in the middle of a sequence, but must not miss an event after that.
            first_required = 1 + sum(event.id in optional for event in events)
            first = min([first_required, *received[order]])
            if received[order] != list(range(first, len(events) + 1)):
                yield "wrong_order", (name, order, received[order], len(events))


def _check_related_entities(
    prerequisites: Mapping[UUID, set[UUID]], logs: Mapping[str, DestinationLog]
) -> Iterator[_Violation]:
    for name, log in logs.items():
        # A destination added during the run need not receive the events that predate it.
        never_sent = set(log.earlier_events or ()) - {record.id for record in log.requests}
        # A rejected request does not release the events that wait for it, so check the accepted events too.
        overtaken = _find_overtaken(log.requests, prerequisites, never_sent)
        overtaken |= _find_overtaken(log.accepted, prerequisites, never_sent)
        for id_, missing in overtaken.items():
            yield "before_related", (name, id_, missing)


def _find_overtaken(
    records: Sequence[EventRecord], prerequisites: Mapping[UUID, set[UUID]], never_sent: set[UUID]
) -> dict[UUID, set[UUID]]:
    """Return, for each event that came too early, the prerequisites that had not come yet."""
    overtaken: dict[UUID, set[UUID]] = {}
    seen = set(never_sent)
    for record in records:
        missing = prerequisites.get(record.id, set()) - seen
        if missing:
            overtaken.setdefault(record.id, missing)
        seen.add(record.id)
    return overtaken
