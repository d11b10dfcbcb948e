"""``emit`` rejects invalid arguments by name and writes nothing."""

from datetime import UTC, datetime
from typing import Any

import psycopg
import pytest

from outbox_mail import InvalidRequestError, emit, emit_many

Connection = psycopg.Connection[Any]


def make_nested_data(depth: int) -> dict[str, Any]:
    value: dict[str, Any] = {}
    for _ in range(depth):
        value = {"a": value}
    return value


def make_circular_data() -> dict[str, Any]:
    value: dict[str, Any] = {}
    value["a"] = [value]
    return value


@pytest.mark.parametrize(
    ("wrong", "field"),
    [
        ({"type": ""}, "type"),
        ({"type": None}, "type"),
        ({"type": b"order.placed"}, "type"),
        ({"type": "order.*"}, "type"),
        ({"type": "order..placed"}, "type"),
        ({"type": "order placed"}, "type"),
        ({"type": "order.placed\n"}, "type"),
        ({"type": "sipariş"}, "type"),
        ({"type": "a" * 151}, "type"),
        ({"entity": None}, "entity"),
        ({"entity": "order"}, "entity"),
        ({"entity": ("order",)}, "entity"),
        ({"entity": ("order", None)}, "entity[1]"),
        ({"entity": ("order", True)}, "entity[1]"),
        ({"entity": ("order", 1.0)}, "entity[1]"),
        ({"entity": ("order", "")}, "entity[1]"),
        ({"entity": ("order", "4\x002")}, "entity[1]"),
        ({"entity": ("order", "\ud800")}, "entity[1]"),
        ({"entity": ("order", "a" * 151)}, "entity[1]"),
        ({"entity": ("order", 10**5000)}, "entity[1]"),
        ({"entity": ("shop:order", 1)}, "entity[0]"),
        ({"entity": ("a" * 61, 1)}, "entity[0]"),
        ({"entity": (7, 1)}, "entity[0]"),
        ({"version": 0}, "version"),
        ({"version": 32768}, "version"),
        ({"version": "1"}, "version"),
        ({"version": True}, "version"),
        ({"occurred_at": datetime(2026, 3, 1)}, "occurred_at"),  # noqa: DTZ001 - that it is naive is the point
        ({"occurred_at": datetime(1, 1, 1, tzinfo=UTC)}, "occurred_at"),
        ({"occurred_at": "2026-03-01T00:00:00Z"}, "occurred_at"),
        ({"idempotency_key": ""}, "idempotency_key"),
        ({"idempotency_key": "a" * 256}, "idempotency_key"),
        ({"idempotency_key": "a\nb"}, "idempotency_key"),
        ({"idempotency_key": 7}, "idempotency_key"),
        ({"priority": 9}, "priority"),
        ({"send_at": datetime.now(UTC)}, "send_at"),
        ({"data": None}, "data"),
        ({"data": '{"a": 1}'}, "data"),
        ({"data": [("a", 1)]}, "data"),
        ({"data": {1: "a"}}, "data[1]"),
        ({"data": {"a": float("nan")}}, "data.a"),
        ({"data": {"a": [1, float("-inf")]}}, "data.a[1]"),
        ({"data": {"a": {1, 2}}}, "data.a"),
        ({"data": {"a": b"a"}}, "data.a"),
        ({"data": {"a": object()}}, "data.a"),
        ({"data": {"a": datetime.now(UTC).timetz()}}, "data.a"),
        ({"data": {"a": 10**5000}}, "data.a"),
        ({"data": {"a": "a\0b"}}, "data.a"),
        ({"data": {"a": "\ud83d"}}, "data"),
        ({"data": {"\ud83d": 1}}, "data"),
        ({"data": make_nested_data(60)}, "data" + ".a" * 50),
        ({"data": make_nested_data(100_000)}, "data" + ".a" * 50),
        ({"data": make_circular_data()}, "data" + ".a[0]" * 25),
        ({"data": {"a": "a" * 1_000_000}}, "data"),
        ({"data": {"a": "ş" * 500_000}}, "data"),
        ({"data": {"a": [0] * 500_001}}, "data"),
    ],
)
def test_invalid_event_writes_nothing(wrong: dict[str, Any], field: str, connection: Connection) -> None:
    good: dict[str, Any] = {"type": "order.placed", "data": {}, "entity": ("order", 1)}
    event = good | wrong

    with pytest.raises(InvalidRequestError) as one:
        emit(connection, event["type"], event["data"], **{k: v for k, v in event.items() if k not in ("type", "data")})
    with pytest.raises(InvalidRequestError) as many:
        emit_many(connection, [good, event])

    assert one.value.field == field
    assert many.value.field == f"events[1].{field}"
    assert len(str(one.value)) < 1000
    assert connection.execute("SELECT FROM outbox_events").rowcount == 0
    assert connection.execute("SELECT FROM outbox_event_entities").rowcount == 0


def test_values_at_limits_are_accepted(connection: Connection) -> None:
    largest = {"a": "ş" * 499_996}
    emit(connection, "a" * 150, largest, entity=("a" * 60, "ş" * 150), idempotency_key="a" * 255, version=32767)

    [(data_bytes, entity_id)] = connection.execute("SELECT octet_length(data::text), entity_id FROM outbox_events")
    assert data_bytes == 1_000_000
    assert entity_id == "ş" * 150


@pytest.mark.parametrize("events", [[None], ["order.placed"], [{"type": "t", "data": {}}], [{"data": {}, "entity": 1}]])
def test_batch_of_wrong_type_is_rejected(events: Any, connection: Connection) -> None:
    with pytest.raises(InvalidRequestError, match=r"^events\[0\]"):
        emit_many(connection, events)
