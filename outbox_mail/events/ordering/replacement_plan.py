"""Decides what ``emit(replaces=..., retries=...)`` does to a line: the deliveries of one entity at one destination.

A delivery with either option:

1. Replaces the dead letters that block nothing.
2. Does no more while it waits for a related entity. In an earlier position, it could hold up what it waits for.
3. Goes to the front if the first delivery is rejected, and it replaces or retries that one. It passes the
   correction in the first position only by replacing that too.
4. Otherwise replaces only the deliveries directly ahead of it that wait for no entity, which keeps the order.
   While the destination does not have the entity, the first delivery stays: the newer data might be rejected.

Under rule 4, an outage turns 100 stock levels into one request, or into two for a new product. If the first and the
last are then both rejected, the record needs a correction, even if a replaced event between them was valid.
"""

from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from uuid import UUID

from outbox_mail.constants import OPERATOR_ACTION_CODES, REPLACED_CODE
from outbox_mail.outbox.status import Status


@dataclass(slots=True, eq=False)
class Delivery:
    """A delivery as it was read. Planning changes its place, priority and flag."""

    id: UUID
    event_id: UUID
    ordering_key: str
    destination: str
    entity_type: str
    entity_id: str
    type: str
    seq: int
    place: int
    priority: int
    status: str
    error_code: str | None
    at_most_once: bool
    is_unfinished: bool
    is_replacing: bool
    """Whether the delivery may yet replace or retry another."""
    replaced_types: list[str]
    retried_types: list[str]
    has_related_entities: bool
    has_rejoined_line: bool
    """Whether the delivery was out of the line for a time, so that later events may have been sent before it."""
    account: str | None = None
    predecessor: UUID | None = None
    """The delivery whose stored due time this one takes."""

    @property
    def named_types(self) -> set[str]:
        """The types that the delivery replaces or retries."""
        return {*self.replaced_types, *self.retried_types}

    @property
    def is_replaceable(self) -> bool:
        """Whether the delivery is undelivered, and an operator has neither decided about it nor needs to."""
        if self.status != Status.FAILED:
            return self.status != Status.SENT
        if self.error_code == "outcome_unknown":
            return not self.at_most_once
        return self.is_unfinished or self.error_code not in {"cancelled", "discarded", REPLACED_CODE}

    @property
    def is_abandoned(self) -> bool:
        """Whether the delivery will not be sent, and so must neither replace others nor be retried."""
        return self.status == Status.FAILED and self.error_code in {*OPERATOR_ACTION_CODES, REPLACED_CODE}

    def applies_to(self, other: Delivery, types: Collection[str]) -> bool:
        """Return whether ``other`` is an earlier, replaceable event of this entity, and has one of the types."""
        # Entities with very long names can share an ordering key, and so can those of two accounts.
        is_same_entity = (other.entity_type, other.entity_id) == (self.entity_type, self.entity_id)
        is_same_entity = is_same_entity and other.account == self.account
        return other.type in types and other.seq < self.seq and is_same_entity and other.is_replaceable

    def can_retry(self, other: Delivery, types: Collection[str]) -> bool:
        """Return whether this delivery applies to ``other``, and no operator has given that one up."""
        return self.applies_to(other, types) and not other.is_abandoned

    def covers(self, other: Delivery) -> bool:
        """Return whether this delivery would make every correction that ``other`` may yet make."""
        if not other.is_replacing:
            return True
        return set(other.replaced_types) <= set(self.replaced_types) and other.named_types <= self.named_types


@dataclass(frozen=True, slots=True)
class Line:
    """The part of a line that a plan needs."""

    deliveries: Sequence[Delivery]
    """The deliveries in the order of their places."""
    replacement_ids: Collection[UUID]
    """The deliveries to plan for. If the line has a rejection, all of them are considered."""
    complete_after: int
    """Up to this place, ``deliveries`` has only the first of each type that the replacements name."""
    rejected_id: UUID | None
    """The first unfinished delivery, if it is rejected."""
    waiting_ids: Collection[UUID]
    """The deliveries that wait for a related entity."""
    starts_with_creation: bool
    """Whether ``deliveries`` includes the front of the line, which must be sent to create the entity."""
    last_sent_place: int


@dataclass(slots=True)
class Plan:
    """The changes to store."""

    replaced: dict[UUID, UUID] = field(default_factory=dict)
    """The id of the replacing event for each replaced delivery."""
    retried: dict[UUID, UUID] = field(default_factory=dict)
    """The id of the event that went ahead, for each delivery to try again."""
    changed: dict[UUID, Delivery] = field(default_factory=dict)
    """The deliveries that have a new place, priority or flag."""


def plan_replacements(lines: Sequence[Line], locked: Collection[UUID]) -> Plan:
    """Return the changes for the lines. Only ``locked`` deliveries that are not in flight are changed."""
    plan = Plan()
    for line in lines:
        _LinePlanner(line, locked, plan).run()
    return plan


class _LinePlanner:
    """Walks a line from the front."""

    def __init__(self, line: Line, locked: Collection[UUID], plan: Plan) -> None:
        self._line, self._locked, self._plan = line, locked, plan
        self._dead_letters = [each for each in line.deliveries if each.is_replaceable and not each.is_unfinished]
        self._ahead: list[Delivery] = []
        self._types_ahead: Counter[str] = Counter()
        self._correctable_types = {each.type for each in line.deliveries if each.id == line.rejected_id}
        """The type of the rejected delivery, and those of its corrections that could not go ahead."""

    def run(self) -> None:
        for delivery in self._line.deliveries:
            if delivery.is_unfinished:
                self._ahead.append(delivery)
            is_selected = self._line.rejected_id is not None or delivery.id in self._line.replacement_ids
            if is_selected and delivery.is_replacing and self._can_change(delivery):
                delivery.is_replacing = not delivery.is_abandoned and self._apply(delivery)
                if not delivery.is_replacing:
                    self._plan.changed[delivery.id] = delivery
            if delivery.is_unfinished and delivery.is_replaceable:
                self._types_ahead[delivery.type] += 1

    def _apply(self, delivery: Delivery) -> bool:
        """Apply the rules to the last delivery reached, and return whether it may have more to do later."""
        has_locked_dead_letters = not self._replace_dead_letters(delivery)
        if not delivery.is_unfinished:
            return has_locked_dead_letters
        may_move = delivery.id not in self._line.waiting_ids
        if delivery.named_types & self._correctable_types:
            if may_move and self._go_ahead(delivery):
                self._correctable_types.clear()
                return has_locked_dead_letters
            self._correctable_types.add(delivery.type)
        if may_move:
            self._merge(delivery)
        return has_locked_dead_letters or any(self._types_ahead[type_] for type_ in delivery.named_types)

    def _replace_dead_letters(self, delivery: Delivery) -> bool:
        """Replace the dead letters that block nothing, and return whether that was possible for all of them."""
        named = [each for each in self._dead_letters if delivery.applies_to(each, delivery.replaced_types)]
        for each in filter(self._can_change, named):
            self._replace(each, by=delivery)
        self._dead_letters = [each for each in self._dead_letters if each.id not in self._plan.replaced]
        return all(map(self._can_change, named))

    def _go_ahead(self, correction: Delivery) -> bool:
        """Replace or retry the rejected delivery, and return whether that was possible."""
        rejected = self._ahead[0]
        if rejected.id != self._line.rejected_id:
            return False
        # Whatever the correction passes and replaces must go too, or its outdated data would arrive last.
        outdated, retried_types = _find_outdated(correction, self._ahead[:-1])
        needs_retry = rejected not in outdated
        if needs_retry and not correction.can_retry(rejected, retried_types):
            return False
        first = _find_first_correction(rejected, self._ahead[1:-1])
        if first is not None and first not in outdated:
            return False
        if not all(map(self._can_change, self._ahead if needs_retry else outdated)):
            return False
        for each in outdated:
            self._replace(each, by=correction)
        remaining = [each for each in self._ahead if each.id not in self._plan.replaced]
        if needs_retry:
            self._retry(remaining[:-1], after=correction)
        self._ahead = sorted(remaining, key=lambda each: each.place)
        return True

    def _retry(self, passed: Sequence[Delivery], *, after: Delivery) -> None:
        """Retry the first of ``passed``. They move back to make room, because no two deliveries may share a place."""
        rejected, new_order = passed[0], [after, *passed]
        for delivery, place in zip(new_order, sorted(each.place for each in new_order), strict=True):
            delivery.place = place
            self._plan.changed[delivery.id] = delivery
        after.priority = min(after.priority, rejected.priority)
        after.predecessor = rejected.id
        self._plan.retried[rejected.id] = after.event_id

    def _merge(self, delivery: Delivery) -> None:
        kept = 1 if self._line.starts_with_creation else 0
        while len(self._ahead) > kept + 1 and self._can_merge(self._ahead[-2], into=delivery):
            self._replace(self._ahead.pop(-2), by=delivery)

    def _can_merge(self, previous: Delivery, *, into: Delivery) -> bool:
        return (
            previous.place > self._line.complete_after
            and previous.id not in self._line.waiting_ids
            and into.applies_to(previous, into.replaced_types)
            and into.covers(previous)
            and self._can_change(previous)
        )

    def _replace(self, replaced: Delivery, *, by: Delivery) -> None:
        """Replace a delivery, and pass on its priority and place if they are ahead of the replacement's."""
        self._plan.replaced[replaced.id] = by.event_id
        self._plan.retried.pop(replaced.id, None)
        self._plan.changed[by.id] = by
        by.priority = min(by.priority, replaced.priority)
        if replaced.is_unfinished:
            self._types_ahead[replaced.type] -= 1
            if self._line.last_sent_place < replaced.place < by.place:
                by.place = replaced.place
                by.predecessor = replaced.predecessor or replaced.id

    def _can_change(self, delivery: Delivery) -> bool:
        return delivery.id in self._locked and delivery.status != Status.SENDING


def _find_first_correction(rejected: Delivery, behind: Sequence[Delivery]) -> Delivery | None:
    """Return the first delivery that corrects the rejected one or, if others will replace it, the last of those."""
    first = None
    for each in behind:
        if not each.is_replacing or each.is_abandoned:
            continue
        is_first_retry = first is None and each.can_retry(rejected, each.retried_types)
        if is_first_retry or each.applies_to(first or rejected, each.replaced_types):
            first = each
    return first


def _find_outdated(correction: Delivery, ahead: Sequence[Delivery]) -> tuple[list[Delivery], set[str]]:
    """Return the deliveries that a correction replaces and the types that it retries, directly or through those."""
    replaced_types, retried_types = set(correction.replaced_types), set(correction.retried_types)
    outdated = []
    for each in reversed(ahead):
        if correction.applies_to(each, replaced_types):
            outdated.append(each)
            replaced_types.update(each.replaced_types)
            retried_types.update(each.retried_types)
    return outdated, retried_types
