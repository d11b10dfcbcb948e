"""Reconcile the emitted events with the tables and with what each destination received."""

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
_Rows = Mapping[tuple[UUID, str], "DeliveryRow"]
_Replacements = Mapping[UUID, EventRecord]
"""For each event that was replaced at one destination, the correction that must arrive in its place."""


class DeliveryRow(NamedTuple):
    """The final state of one event's delivery to one destination."""

    event_id: UUID
    destination: str
    status: str
    unknown: int = 0
    """Number of attempts with an unknown outcome."""
    error_code: str | None = None
    place: int | None = None
    """The sequence number of the event whose place in line the delivery has."""

    @property
    def is_replaced(self) -> bool:
        return (self.status, self.error_code) == ("FAILED", "replaced")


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
    """FAILED deliveries that were not replaced. A fault that causes dead letters requeues them when it ends."""
    wrongly_replaced: int = 0
    """Replaced deliveries that no later correction of their order covers."""
    sent_but_unrecorded: int = 0
    recorded_but_unsent: int = 0
    rolled_back_but_there: int = 0
    misnumbered: int = 0
    """Orders whose events are not numbered 1, 2, 3 and so on."""
    wrong_order: int = 0
    """Orders whose events first reached a destination out of sequence, or with gaps that no correction explains."""
    after_replacement: int = 0
    """Replaced events that first arrived after their correction, although no attempt had an unknown outcome."""
    before_related: int = 0
    """Deliveries that arrived before an event that one of their related entities had when they were emitted."""
    before_required: int = 0
    """Deliveries that arrived before any event of a required entity that the destination had been told about."""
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
    with_requirements: int = 0
    """Committed events whose required entities had events."""
    replaced: int = 0
    """Replaced deliveries at all destinations."""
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
    for event in sorted(stored.values(), key=lambda event: event.number):
        orders[event.order].append(event)
    result = EventSummary(
        committed=len(committed),
        rolled_back=len(emitted.rolled_back),
        orders=len(orders),
        with_prerequisites=sum(bool(emitted.prerequisites.get(id_)) for id_ in committed),
        with_requirements=sum(bool(emitted.requirements.get(id_)) for id_ in committed),
        replaced=sum(row.is_replaced for row in rows.values()),
        accepted=sum(map(len, counts.values())),
        copies=sum(count.total() - len(count) for count in counts.values()),
    )
    violations = [
        *_check_rollbacks(committed, stored.keys(), counts),
        *_check_deliveries(committed, emitted.poison, rows, logs, counts),
        *_check_numbering(orders),
    ]
    for name, log in logs.items():
        replacements = _find_replacements(name, emitted, orders, rows)
        violations += _check_replacements(name, log, rows, replacements)
        violations += _check_ordering(name, log, orders, emitted.poison, replacements)
        violations += _check_related_entities(name, log, emitted.prerequisites, replacements)
        violations += _check_required_entities(name, log, emitted.requirements, stored, rows)
    for name, detail in violations:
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
    rows: _Rows,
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
    if row.is_replaced:
        # An attempt with an unknown outcome may have taken effect. The consumer's commit can also fail visibly.
        if count > row.unknown and not log.is_consumer:
            yield "sent_but_unrecorded", row
    elif row.status != "SENT":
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


def _find_replacements(
    name: str, emitted: EmittedEvents, orders: Mapping[int, Sequence[EventRecord]], rows: _Rows
) -> _Replacements:
    """Pair each replaced event with its order's next correction that was not itself replaced."""
    replacements = {}
    for events in orders.values():
        correction, place = None, None
        for event in reversed(events):
            row = rows.get((event.id, name))
            if row is None:
                continue
            # A worker that has lost its lease can still record that a replaced event was accepted.
            was_accepted_late = row.unknown > 0 and place is not None and place == row.place
            if row.is_replaced or was_accepted_late:
                if correction and event.id in emitted.replaceable:
                    replacements[event.id] = correction
            elif event.id in emitted.corrections:
                correction, place = event, row.place
    return replacements


def _check_replacements(
    name: str, log: DestinationLog, rows: _Rows, replacements: _Replacements
) -> Iterator[_Violation]:
    for row in rows.values():
        if row.destination == name and row.is_replaced and row.event_id not in replacements:
            yield "wrongly_replaced", row
    seen: set[EventRecord] = set()
    for record in dict.fromkeys(log.requests):
        # The network can delay a request that the worker has given up on.
        if replacements.get(record.id) in seen and not rows[record.id, name].unknown:
            yield "after_replacement", (name, record)
        seen.add(record)


def _check_ordering(
    name: str,
    log: DestinationLog,
    orders: Mapping[int, Sequence[EventRecord]],
    poison: set[UUID],
    replacements: _Replacements,
) -> Iterator[_Violation]:
    received: dict[int, list[int]] = defaultdict(list)
    for record in dict.fromkeys(log.requests):
        if record.id not in replacements:
            received[record.order].append(record.number)
    optional = poison if log.is_consumer else log.earlier_events or frozenset()
    for order, events in orders.items():
        # A new destination may join in the middle of a sequence, but must not miss an event after that.
        first_required = 1 + sum(event.id in optional for event in events)
        corrections = {event.number: replacements[event.id].number for event in events if event.id in replacements}
        first = min([first_required, *received[order], *corrections])
        # A correction takes the place of the first event that it replaces.
        expected = dict.fromkeys(corrections.get(number, number) for number in range(first, len(events) + 1))
        if received[order] != list(expected):
            yield "wrong_order", (name, order, received[order], list(expected))


def _check_related_entities(
    name: str, log: DestinationLog, prerequisites: Mapping[UUID, set[UUID]], replacements: _Replacements
) -> Iterator[_Violation]:
    correction_ids = {id_: correction.id for id_, correction in replacements.items()}
    awaited = {id_: {correction_ids.get(each, each) for each in ids} for id_, ids in prerequisites.items()}
    # A destination added during the run need not receive the events that predate it.
    never_sent = set(log.earlier_events or ()) - {record.id for record in log.requests}
    # A rejected request does not release the events that wait for it, so check the accepted events too.
    overtaken = _find_overtaken(log.requests, awaited, never_sent)
    overtaken |= _find_overtaken(log.accepted, awaited, never_sent)
    for id_, missing in overtaken.items():
        yield "before_related", (name, id_, missing)


def _check_required_entities(
    name: str,
    log: DestinationLog,
    requirements: Mapping[UUID, set[UUID]],
    stored: Mapping[UUID, EventRecord],
    rows: _Rows,
) -> Iterator[_Violation]:
    too_early = {}
    for records in (log.requests, log.accepted):
        seen: set[int] = set()
        for record in records:
            # An entity causes a wait only if one of its earlier events has a delivery to this destination.
            earlier_ids = [id_ for id_ in requirements.get(record.id, ()) if (id_, name) in rows]
            missing = {stored[id_].order for id_ in earlier_ids} - seen
            if missing:
                too_early[record.id] = missing
            seen.add(record.order)
    for id_, missing in too_early.items():
        yield "before_required", (name, id_, missing)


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
