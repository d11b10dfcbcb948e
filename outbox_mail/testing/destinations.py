"""Conformance tests for event destinations. Subclass ``DestinationConformance`` to test a built-in or custom one.

```python
pytest.register_assert_rewrite("outbox_mail.testing.destinations")
from outbox_mail.testing.destinations import DeliveredEvent, DestinationCase, DestinationConformance


class TestPigeon(DestinationConformance):
    @pytest.fixture
    def case(self):
        with Coop() as coop:
            destination = PigeonDestination.from_table("coop", {"url": coop.url}, {})
            yield DestinationCase(
                destination, lambda: [DeliveredEvent(parse_cloudevent(letter), letter) for letter in coop.letters]
            )
            destination.close()
```
"""

import json
import re
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from datetime import UTC, datetime
from uuid import UUID, uuid4

import pytest

from outbox_mail.errors import ErrorClass, ProviderError
from outbox_mail.events.destinations.base import Destination
from outbox_mail.events.event import Event, OutgoingEvent
from outbox_mail.outbox.deliver.provider import Deadline, RecipientState, SendResult
from outbox_mail.testing.waiting import wait_until

__all__ = ["DeliveredEvent", "DestinationCase", "DestinationConformance", "build_sample_event"]

_TEMPORARY_ERRORS = frozenset({ErrorClass.TRANSIENT, ErrorClass.UNAVAILABLE})
_RETRYABLE_ERRORS = _TEMPORARY_ERRORS | {ErrorClass.UNKNOWN}
_MAX_DATA_BYTES = 65_536


@dataclass(frozen=True, slots=True)
class DeliveredEvent:
    """An event that the receiver accepted."""

    event: Event
    """The event as parsed by the receiver."""
    body: bytes | None = field(default=None, repr=False)
    """The raw bytes of the event, or None if the receiver is not given bytes."""


@dataclass
class DestinationCase:
    """The destination under test, with hooks to inspect and control the system that receives its events."""

    destination: Destination
    arrived: Callable[[], Sequence[DeliveredEvent]]
    """Returns the events that the receiver has accepted, in order."""
    restart: Callable[[], None] | None = None
    """A function that restarts the receiver without losing accepted events, or None if that is not supported."""
    silenced: Callable[[], AbstractContextManager[object]] | None = None
    """Returns a context manager in which the receiver is reachable but does not respond."""
    refusing: Mapping[ErrorClass, Callable[[], AbstractContextManager[object]]] = field(default_factory=dict)
    """Maps an error class to a function that returns a context manager.

    Inside the context, the receiver rejects events with that class of error.
    """


def build_sample_event(
    data: str = '{"order": 42}',
    *,
    id_: UUID | None = None,
    type_: str = "order.cancelled",
    entity: tuple[str, str] = ("order", "42"),
    sequence: int = 1,
) -> OutgoingEvent:
    """Build a sample outgoing event. ``data`` is a JSON string."""
    return OutgoingEvent(
        id=id_ or uuid4(),
        source="/shop",
        type=type_,
        version=2,
        declared_version=2,
        entity=entity,
        sequence=sequence,
        occurred_at=datetime(2026, 3, 29, 0, 30, 0, 123456, UTC),
        data=data,
        destination="erp",
    )


def _assert_sends(case: DestinationCase, event: OutgoingEvent, seconds: float = 20) -> SendResult:
    result = case.destination.send(event, Deadline.after(seconds))
    assert {name: outcome.state for name, outcome in result.outcomes.items()} == {
        event.recipients[0]: RecipientState.ACCEPTED
    }
    if result.provider_message_id is not None:
        assert 0 < len(result.provider_message_id) <= 255
        assert result.provider_message_id.isprintable()
    return result


def _list_received_ids(case: DestinationCase) -> list[str]:
    return [arrived.event.id for arrived in case.arrived()]


class DestinationConformance:
    """The tests that every event destination must pass.

    Subclasses define a ``case`` fixture that returns a ``DestinationCase`` whose receiver has no events yet.
    """

    @pytest.mark.parametrize(
        "data",
        [
            '{"order": 42, "reason": "Ödenmedi 世界"}',
            '{ "small" : 1e-3000,"large":12345678901234567890123 ,"twice":1.10 }',
            '"\\u2028 \\t <b>&amp;</b> \\\\ \'\\""',
            "null",
            json.dumps("x" * (_MAX_DATA_BYTES - 2)),
        ],
        ids=["letters", "numbers", "signs", "nothing", "64 KiB"],
    )
    def test_an_event_arrives_as_it_was_emitted(self, data: str, case: DestinationCase) -> None:
        event = build_sample_event(data)
        _assert_sends(case, event)
        [arrived] = case.arrived()
        assert arrived.event == event.to_received_event()
        if arrived.body is not None:
            assert data.encode() in arrived.body

    @pytest.mark.parametrize("entity_id", ["42/7", "Ayşe Yılmaz", "100 %", 'a"b\\c', "x" * 150])
    def test_any_entity_arrives(self, entity_id: str, case: DestinationCase) -> None:
        event = build_sample_event(entity=("order-line", entity_id))
        _assert_sends(case, event)
        [arrived] = case.arrived()
        assert arrived.event.entity == ("order-line", entity_id)

    def test_any_type_arrives(self, case: DestinationCase) -> None:
        event = build_sample_event(type_=f"{'Order-2_' * 18}.moved")
        _assert_sends(case, event)
        [arrived] = case.arrived()
        assert arrived.event.type == event.type

    def test_events_of_one_entity_keep_their_order(self, case: DestinationCase) -> None:
        for sequence in range(1, 21):
            _assert_sends(case, build_sample_event(sequence=sequence))
        assert [arrived.event.sequence for arrived in case.arrived()] == list(range(1, 21))

    def test_threads_may_send_at_once(self, case: DestinationCase) -> None:
        events = [build_sample_event(entity=("order", str(number))) for number in range(40)]
        with ThreadPoolExecutor(8) as pool:
            list(pool.map(lambda event: _assert_sends(case, event), events))
        assert sorted(_list_received_ids(case)) == sorted(str(event.id) for event in events)

    def test_a_deadline_that_has_passed_is_no_events_fault_and_nothing_is_sent(self, case: DestinationCase) -> None:
        with pytest.raises(ProviderError) as caught:
            case.destination.send(build_sample_event(), Deadline.after(-1))
        assert caught.value.error_class in _TEMPORARY_ERRORS
        assert list(case.arrived()) == []
        _assert_sends(case, build_sample_event())
        assert len(case.arrived()) == 1

    @pytest.mark.parametrize("used", [False, True], ids=["new", "used before"])
    def test_silence_ends_with_the_deadline(self, used: bool, case: DestinationCase) -> None:
        if case.silenced is None:
            pytest.skip("the receiver cannot simulate a timeout")
        if used:
            _assert_sends(case, build_sample_event())
        with case.silenced(), pytest.raises(ProviderError) as caught:
            case.destination.send(build_sample_event(), Deadline.after(0.5))
        assert caught.value.error_class in _RETRYABLE_ERRORS
        self._assert_recovers(case)

    def test_events_go_on_after_the_other_side_was_restarted(self, case: DestinationCase) -> None:
        if case.restart is None:
            pytest.skip("the receiver cannot be restarted")
        before = build_sample_event()
        _assert_sends(case, before)
        case.restart()
        self._assert_recovers(case)
        assert _list_received_ids(case)[0] == str(before.id)

    @staticmethod
    def _assert_recovers(case: DestinationCase) -> None:
        """Send an event, retrying after retryable errors until it is accepted, and assert that the receiver got it."""
        event = build_sample_event()

        def try_send() -> bool:
            try:
                _assert_sends(case, event)
            except ProviderError as error:
                assert error.error_class in _RETRYABLE_ERRORS, str(error)
                return False
            return True

        wait_until(try_send, what="an event is accepted")
        assert str(event.id) in _list_received_ids(case)

    @pytest.mark.parametrize("error_class", ErrorClass, ids=lambda error_class: error_class.value)
    def test_a_refusal_has_the_class_of_its_reason(self, error_class: ErrorClass, case: DestinationCase) -> None:
        if error_class not in case.refusing:
            pytest.skip("the receiver cannot simulate this error class")
        refused = build_sample_event('{"card": "private"}')
        with case.refusing[error_class](), pytest.raises(ProviderError) as caught:
            case.destination.send(refused, Deadline.after(10))
        assert caught.value.error_class is error_class
        assert re.fullmatch(r"[a-z0-9_]{3,80}", caught.value.code)
        assert "private" not in str(caught.value)
        if error_class is not ErrorClass.UNKNOWN:
            assert str(refused.id) not in _list_received_ids(case)
        self._assert_recovers(case)

    def test_it_may_be_closed_twice_and_used_again(self, case: DestinationCase) -> None:
        _assert_sends(case, build_sample_event())
        case.destination.close()
        case.destination.close()
        _assert_sends(case, build_sample_event())
        assert len(case.arrived()) == 2

    def test_nothing_of_an_event_is_in_its_repr(self, case: DestinationCase) -> None:
        _assert_sends(case, build_sample_event('{"card": "private"}'))
        assert "private" not in repr(case.destination)

    def test_a_repeat_within_its_promise_has_no_second_effect(self, case: DestinationCase) -> None:
        if not case.destination.capabilities.idempotency_seconds:
            pytest.skip("the destination does not deduplicate events")
        event = build_sample_event()
        _assert_sends(case, event)
        _assert_sends(case, event)
        assert _list_received_ids(case) == [str(event.id)]
