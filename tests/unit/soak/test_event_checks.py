"""Each event check of the soak test detects its violation, and accepts correct behaviour."""

from collections.abc import Sequence
from uuid import UUID

import pytest

from tests.support.soak.event_checks import DeliveryRow, DestinationLog, check_events
from tests.support.soak.event_producer import EmittedEvents
from tests.support.soak.receiver import EventRecord

FIRST, SECOND, OTHER = (
    EventRecord(UUID(int=number), order, sequence) for number, order, sequence in ((1, 7, 1), (2, 7, 2), (3, 8, 1))
)
ALL = (FIRST, SECOND, OTHER)


def find_violations(
    requests: Sequence[EventRecord] = ALL,
    accepted: Sequence[EventRecord] = ALL,
    *,
    events: Sequence[EventRecord] = ALL,
    statuses: Sequence[str] = ("SENT", "SENT", "SENT"),
    unknown: int = 0,
    emitted: EmittedEvents | None = None,
    is_consumer: bool = False,
    earlier_events: frozenset[UUID] | None = None,
    error_code: str | None = None,
) -> dict[str, int]:
    emitted = emitted or EmittedEvents(committed={event.id for event in ALL})
    rows = [
        DeliveryRow(event.id, "erp", status, unknown, error_code)
        for event, status in zip(ALL, statuses, strict=False)
        if status
    ]
    return check_events(
        emitted, events, rows, {"erp": DestinationLog(requests, accepted, is_consumer, earlier_events)}
    ).find_violations()


def test_events_in_order_pass() -> None:
    assert find_violations() == {}
    assert find_violations([OTHER, FIRST, FIRST, SECOND, FIRST], [OTHER, FIRST, SECOND]) == {}


@pytest.mark.parametrize(
    ("requests", "orders"),
    [([SECOND, FIRST, OTHER], 1), ([FIRST, OTHER], 1), ([], 2), ([SECOND, FIRST, SECOND, OTHER], 1)],
    ids=["the later first", "one is missing", "nothing came", "the later one is repeated in its place"],
)
def test_each_order_must_arrive_in_sequence(requests: Sequence[EventRecord], orders: int) -> None:
    assert find_violations(requests) == {"wrong_order": orders}


@pytest.mark.parametrize(
    ("status", "accepted", "found"),
    [
        ("", ALL[1:], "lost"),
        ("PENDING", ALL[1:], "waiting"),
        ("FAILED", ALL[1:], "dead_letters"),
        ("FAILED", ALL, "sent_but_unrecorded"),
        ("SENT", ALL[1:], "recorded_but_unsent"),
    ],
)
def test_committed_events_must_be_accepted_and_recorded(
    status: str, accepted: Sequence[EventRecord], found: str
) -> None:
    assert find_violations(accepted=accepted, statuses=(status, "SENT", "SENT")) == {found: 1}


@pytest.mark.parametrize(
    ("requests", "accepted", "expected"),
    [
        (ALL, ALL, {}),
        ([FIRST, OTHER, SECOND], [FIRST, OTHER, SECOND], {}),
        ([FIRST, OTHER, FIRST, SECOND], [FIRST, OTHER, SECOND], {}),
        ([OTHER, FIRST, SECOND], [OTHER, FIRST, SECOND], {"before_related": 1}),
        ([OTHER, FIRST, SECOND, OTHER], ALL, {"before_related": 1}),
        ([FIRST, OTHER, FIRST, SECOND], [OTHER, FIRST, SECOND], {"before_related": 1}),
    ],
    ids=[
        "in order",
        "before an event emitted later",
        "before a late duplicate",
        "too early",
        "too early, but rejected",
        "after a rejected request",
    ],
)
def test_event_must_follow_the_events_that_its_related_entity_had(
    requests: Sequence[EventRecord], accepted: Sequence[EventRecord], expected: dict[str, int]
) -> None:
    emitted = EmittedEvents(committed={event.id for event in ALL}, prerequisites={OTHER.id: {FIRST.id}})

    assert find_violations(requests, accepted, emitted=emitted) == expected


@pytest.mark.parametrize(
    ("received", "expected"), [([OTHER, SECOND], {}), ([OTHER, FIRST, SECOND], {"before_related": 1})]
)
def test_added_destination_waits_only_for_related_events_that_it_receives(
    received: Sequence[EventRecord], expected: dict[str, int]
) -> None:
    emitted = EmittedEvents(committed={event.id for event in ALL}, prerequisites={OTHER.id: {FIRST.id}})
    statuses = ["SENT" if event in received else "" for event in ALL]

    found = find_violations(
        received, received, statuses=statuses, emitted=emitted, earlier_events=frozenset({FIRST.id})
    )

    assert found == expected


def test_duplicates_need_an_unknown_outcome_and_never_pass_an_inbox() -> None:
    assert find_violations(accepted=(*ALL, FIRST)) == {"copies_without_need": 1}
    assert find_violations(accepted=(*ALL, FIRST), unknown=1) == {}
    assert find_violations(accepted=(*ALL, FIRST), unknown=1, is_consumer=True) == {"twice_in_effect": 1}


def test_rollback_leaves_neither_events_nor_gaps() -> None:
    rolled_back = EmittedEvents(committed={FIRST.id, SECOND.id}, rolled_back={OTHER.id})
    assert find_violations(emitted=rolled_back) == {"rolled_back_but_there": 1}

    gap = EmittedEvents(committed={SECOND.id, OTHER.id}, rolled_back={FIRST.id})
    stored = (SECOND, OTHER)
    assert find_violations(stored, stored, events=stored, emitted=gap) == {"misnumbered": 1, "wrong_order": 1}


def test_table_resolves_an_in_doubt_commit() -> None:
    in_doubt = EmittedEvents(committed={FIRST.id, SECOND.id}, in_doubt={OTHER.id})
    assert find_violations(emitted=in_doubt) == {}
    assert find_violations(ALL[:2], ALL[:2], events=ALL[:2], emitted=in_doubt) == {}


@pytest.mark.parametrize(
    ("earlier", "received", "expected"),
    [
        ([FIRST], [SECOND, OTHER], {}),
        ([FIRST], ALL, {}),
        (ALL, [], {}),
        ([FIRST], [OTHER], {"skipped": 1, "wrong_order": 1}),
        ([], [SECOND, OTHER], {"skipped": 1, "wrong_order": 1}),
        (ALL, [FIRST], {"wrong_order": 1}),
        ([FIRST], [SECOND, FIRST, OTHER], {"wrong_order": 1}),
    ],
)
def test_added_destination_must_receive_every_later_event(
    earlier: Sequence[EventRecord], received: Sequence[EventRecord], expected: dict[str, int]
) -> None:
    statuses = ["SENT" if event in received else "" for event in ALL]
    earlier_events = frozenset(event.id for event in earlier)

    assert find_violations(received, received, statuses=statuses, earlier_events=earlier_events) == expected


@pytest.mark.parametrize(
    ("poison", "is_consumer", "status", "expected"),
    [
        ({OTHER.id}, True, "FAILED", {}),
        ({OTHER.id}, True, "PENDING", {"poison_not_detected": 1}),
        ({OTHER.id}, True, "SENT", {"poison_not_detected": 1}),
        ({OTHER.id}, False, "FAILED", {"healthy_marked_poison": 1, "dead_letters": 1, "wrong_order": 1}),
        (set(), True, "FAILED", {"healthy_marked_poison": 1, "dead_letters": 1, "wrong_order": 1}),
    ],
)
def test_only_the_delivery_that_crashes_ends_as_poison(
    *, poison: set[UUID], is_consumer: bool, status: str, expected: dict[str, int]
) -> None:
    emitted = EmittedEvents(committed={event.id for event in ALL}, poison=poison)
    statuses = ("SENT", "SENT", status)

    found = find_violations(
        ALL[:2], ALL[:2], statuses=statuses, emitted=emitted, is_consumer=is_consumer, error_code="poison"
    )

    assert found == expected


# Order 9 has a change, a note and two corrections. The event of order 8 names it in ``after`` or ``requires``.
CHANGE, NOTE, CORRECTION, LAST_CORRECTION = (EventRecord(UUID(int=10 + number), 9, number) for number in range(1, 5))
CORRECTED = (CHANGE, NOTE, CORRECTION, LAST_CORRECTION, OTHER)


def find_correction_violations(
    requests: Sequence[EventRecord],
    replaced: Sequence[EventRecord],
    *,
    accepted: Sequence[EventRecord] | None = None,
    unknown: int = 0,
    earlier_events: Sequence[EventRecord] = (),
    after: Sequence[EventRecord] = (),
    requires: Sequence[EventRecord] = (),
) -> dict[str, int]:
    """Check a run in which every request was accepted unless its event was replaced."""
    emitted = EmittedEvents(
        committed={event.id for event in CORRECTED},
        corrections={CORRECTION.id, LAST_CORRECTION.id},
        replaceable={CHANGE.id, CORRECTION.id, LAST_CORRECTION.id},
        prerequisites={OTHER.id: {event.id for event in after}},
        requirements={OTHER.id: {event.id for event in requires}},
    )
    rows = [DeliveryRow(event.id, "erp", "FAILED", unknown, "replaced") for event in replaced]
    rows += [DeliveryRow(event.id, "erp", "SENT") for event in set(requests) - set(replaced)]
    if accepted is None:
        accepted = [event for event in requests if event not in replaced]
    log = DestinationLog(requests, accepted, earlier_events=frozenset(event.id for event in earlier_events))
    return check_events(emitted, CORRECTED, rows, {"erp": log}).find_violations()


@pytest.mark.parametrize(
    ("requests", "replaced", "expected"),
    [
        ([CHANGE, NOTE, CORRECTION, LAST_CORRECTION], [], {}),
        ([CORRECTION, NOTE, LAST_CORRECTION], [CHANGE], {}),
        ([CHANGE, CORRECTION, NOTE, LAST_CORRECTION], [CHANGE], {}),
        ([LAST_CORRECTION, NOTE], [CHANGE, CORRECTION], {}),
        ([CHANGE, NOTE, LAST_CORRECTION], [CORRECTION], {}),
        ([NOTE, CORRECTION, LAST_CORRECTION], [CHANGE], {"wrong_order": 1}),
        ([CHANGE, CORRECTION, NOTE, LAST_CORRECTION], [], {"wrong_order": 1}),
        ([CORRECTION, LAST_CORRECTION, NOTE], [CHANGE], {"wrong_order": 1}),
        ([CORRECTION, CHANGE, NOTE, LAST_CORRECTION], [CHANGE], {"after_replacement": 1}),
        ([CHANGE, CORRECTION, LAST_CORRECTION], [NOTE], {"wrongly_replaced": 1, "wrong_order": 1}),
        ([CHANGE, NOTE, CORRECTION], [LAST_CORRECTION], {"wrongly_replaced": 1, "wrong_order": 1}),
    ],
    ids=[
        "nothing was left to replace",
        "a waiting event is replaced",
        "a rejected event is replaced",
        "a correction is replaced",
        "behind a delivered event",
        "the note overtakes the correction",
        "a correction that replaced nothing overtakes",
        "the second correction overtakes too",
        "the replaced event comes afterwards",
        "another type is replaced",
        "the last state is replaced",
    ],
)
def test_correction_must_take_the_place_of_the_first_event_that_it_replaces(
    requests: Sequence[EventRecord], replaced: Sequence[EventRecord], expected: dict[str, int]
) -> None:
    assert find_correction_violations([*requests, OTHER], replaced) == expected


@pytest.mark.parametrize(("unknown", "expected"), [(0, {"sent_but_unrecorded": 1}), (1, {})])
def test_replaced_event_takes_effect_only_after_an_unknown_outcome(unknown: int, expected: dict[str, int]) -> None:
    received = [CHANGE, CORRECTION, NOTE, LAST_CORRECTION, OTHER]

    assert find_correction_violations(received, [CHANGE], accepted=received, unknown=unknown) == expected


@pytest.mark.parametrize(
    ("requests", "expected"),
    [
        ([CORRECTION, OTHER, NOTE, LAST_CORRECTION], {}),
        ([CHANGE, OTHER, CORRECTION, NOTE, LAST_CORRECTION], {"before_related": 1}),
    ],
)
def test_event_that_waited_for_a_replaced_event_must_follow_the_correction(
    requests: Sequence[EventRecord], expected: dict[str, int]
) -> None:
    assert find_correction_violations(requests, [CHANGE], after=[CHANGE]) == expected


@pytest.mark.parametrize(
    ("requests", "expected"),
    [
        ([CORRECTION, OTHER, NOTE, LAST_CORRECTION], {}),
        ([OTHER, CORRECTION, NOTE, LAST_CORRECTION], {"before_required": 1}),
        ([CHANGE, OTHER, CORRECTION, NOTE, LAST_CORRECTION], {"before_required": 1}),
    ],
    ids=["after one later event", "too early", "after a rejected request"],
)
def test_event_must_follow_one_accepted_event_of_its_required_entity(
    requests: Sequence[EventRecord], expected: dict[str, int]
) -> None:
    assert find_correction_violations(requests, [CHANGE], requires=[CHANGE, NOTE]) == expected


def test_entity_that_an_added_destination_was_never_told_about_is_not_required() -> None:
    requests = [OTHER, NOTE, CORRECTION, LAST_CORRECTION]

    assert find_correction_violations(requests, [], earlier_events=[CHANGE], requires=[CHANGE]) == {}


@pytest.mark.parametrize(("unknown", "expected"), [(1, {}), (0, {"wrong_order": 1})])
def test_correction_keeps_the_place_of_an_event_whose_acceptance_was_recorded_late(
    unknown: int, expected: dict[str, int]
) -> None:
    received = [CHANGE, CORRECTION, NOTE]
    emitted = EmittedEvents(
        committed={event.id for event in received}, corrections={CORRECTION.id}, replaceable={CHANGE.id}
    )
    rows = [
        DeliveryRow(CHANGE.id, "erp", "SENT", unknown, place=1),
        DeliveryRow(CORRECTION.id, "erp", "SENT", place=1),
        DeliveryRow(NOTE.id, "erp", "SENT", place=2),
    ]

    summary = check_events(emitted, received, rows, {"erp": DestinationLog(received, received)})

    assert summary.find_violations() == expected
