"""Upcasting old event versions to the version that a consumer expects."""

import itertools
from datetime import UTC, datetime
from typing import Any

import pytest

from outbox_mail.errors import ConfigurationError, EventVersionError
from outbox_mail.events.consumers import consumer
from outbox_mail.events.event import Event
from outbox_mail.events.upcast import INFER_VERSIONS, upcast, upcast_event

_numbers = itertools.count(1)


@pytest.fixture
def event_type() -> str:
    """A unique event type with no registered upcasters."""
    return f"order.cancelled-{next(_numbers)}"


def event(type_: str, version: int, data: Any) -> Event:
    return Event(
        id="1",
        source="/shop",
        type=type_,
        version=version,
        entity=("order", "7"),
        sequence=1,
        occurred_at=datetime(2026, 5, 1, tzinfo=UTC),
        data=data,
    )


def test_old_event_is_upcast_step_by_step(event_type: str) -> None:
    @upcast(event_type, 2)
    def in_cents(data: Any) -> Any:
        return data | {"amount": data["amount"] * 100}

    @upcast(event_type, 1)
    def amount_has_a_name(data: Any) -> Any:
        return {"amount": data["sum"]}

    read = [
        upcast_event(event(event_type, version, data), INFER_VERSIONS)
        for version, data in [(1, {"sum": 5}), (2, {"amount": 5}), (3, {"amount": 500})]
    ]

    assert {(one.version, one.data["amount"]) for one in read} == {(3, 500)}


def test_newer_event_version_is_rejected(event_type: str) -> None:
    with pytest.raises(EventVersionError, match=rf"{event_type} has version 2, but this receiver expects version 1"):
        upcast_event(event(event_type, 2, {}), INFER_VERSIONS)


def test_consumer_declares_expected_version(event_type: str) -> None:
    newest = event(event_type, 3, {})

    assert upcast_event(newest, {event_type: 3}) is newest
    assert upcast_event(newest, None) is newest
    with pytest.raises(EventVersionError, match=rf'Add the step @upcast\("{event_type}", 2\)'):
        upcast_event(event(event_type, 2, {}), {event_type: 3})


def test_duplicate_upcaster_is_rejected(event_type: str) -> None:
    upcast(event_type, 1)(dict)

    with pytest.raises(ConfigurationError, match=r"two functions are registered .*, builtins:dict and builtins:list"):
        upcast(event_type, 1)(list)


def test_duplicate_consumer_name_is_rejected() -> None:
    name = f"orders-{next(_numbers)}"

    @consumer(name, database="FINANCE_DATABASE_URL")
    def cancel(event: Event, connection: Any) -> str:
        return f"{event.type} on {connection}"

    with pytest.raises(ConfigurationError, match="a unique name"):

        @consumer(name, database="FINANCE_DATABASE_URL")
        def place(event: Event, connection: Any) -> None: ...

    assert cancel(event("order.cancelled", 1, {}), "a connection") == "order.cancelled on a connection"


def test_hard_coded_database_url_is_rejected() -> None:
    with pytest.raises(ConfigurationError, match="name of an environment variable"):
        consumer("finance", database="postgresql://finance:secret@db/finance")
