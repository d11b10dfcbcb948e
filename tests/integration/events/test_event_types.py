"""Events are validated against their declared schemas when they are emitted."""

import json
from datetime import date
from decimal import Decimal
from pathlib import Path
from typing import Any

import psycopg
import pytest
from pydantic import BaseModel, Field, field_validator

from outbox_mail import InvalidRequestError, emit, emit_many, event_type
from outbox_mail.events import types
from outbox_mail.events.personal_data import find_event_types_with_email_addresses

Connection = psycopg.Connection[Any]


class Line(BaseModel):
    sku: str
    quantity: int = Field(gt=0)


class Placed(BaseModel):
    order: int
    lines: list[Line]
    total: Decimal = Field(alias="grandTotal")
    day: date


SCHEMA: dict[str, Any] = {
    "type": "object",
    "required": ["order"],
    "properties": {
        "order": {"type": "integer", "exclusiveMinimum": 0},
        "lines": {"type": "array", "items": {"properties": {"quantity": {"type": "integer"}}}},
        "day": {"type": "string", "format": "date"},
    },
}
GOOD: dict[str, Any] = {
    "order": 42,
    "lines": [{"sku": "A", "quantity": 1}],
    "grandTotal": "19.90",
    "day": "2026-03-01",
}


@pytest.fixture(autouse=True)
def _reset_event_types(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(types, "_declared", {})


@pytest.fixture(params=["model", "dict", "file"])
def schema(request: pytest.FixtureRequest, tmp_path: Path) -> Any:
    if request.param == "model":
        return Placed
    if request.param == "dict":
        return SCHEMA
    path = tmp_path / "placed.json"
    path.write_text(json.dumps(SCHEMA), "utf-8-sig")
    return str(path)


@pytest.mark.quick
def test_schema_error_names_path_but_not_value(schema: Any, connection: Connection) -> None:
    event_type("order.placed", version=2, schema=schema)

    emit(connection, "order.placed", GOOD, entity=("order", 42), version=2)
    emit(connection, "order.other", {}, entity=("order", 42))
    for wrong, place in (
        ({"order": "secret"}, "data.order"),
        ({"lines": [GOOD["lines"][0], {"sku": "B", "quantity": "secret"}]}, "data.lines[1].quantity"),
        ({"day": "secret"}, "data.day"),
    ):
        with pytest.raises(InvalidRequestError, match=r"version 2 of order\.placed") as caught:
            emit(connection, "order.placed", GOOD | wrong, entity=("order", 42), version=2)
        assert caught.value.field == place
        assert "secret" not in str(caught.value)
    with pytest.raises(InvalidRequestError, match="order") as caught:
        emit_many(connection, [{"type": "order.placed", "data": {}, "entity": ("order", 42), "version": 2}])
    assert caught.value.field.startswith("events[0].data")

    assert connection.execute("SELECT type, seq FROM outbox_events ORDER BY seq").fetchall() == [
        ("order.placed", 1),
        ("order.other", 2),
    ]


def test_validator_message_is_reported_without_a_prefix(connection: Connection) -> None:
    class Closed(BaseModel):
        order: int

        @field_validator("order")
        @classmethod
        def reject(cls, _: int) -> int:
            raise ValueError("must be an open order")

    event_type("order.placed", schema=Closed)

    with pytest.raises(InvalidRequestError, match=r"^data\.order: must be an open order"):
        emit(connection, "order.placed", {"order": 1}, entity=("order", 1))


def test_undeclared_version_is_rejected(connection: Connection) -> None:
    event_type("order.placed")
    event_type("order.placed", version=3)

    emit(connection, "order.placed", {"anything": 1}, entity=("order", 42))
    with pytest.raises(InvalidRequestError, match=r"^version: .*no version 2\. Use a declared version \(1, 3\)"):
        emit(connection, "order.placed", {}, entity=("order", 42), version=2)


def test_event_takes_its_version_from_its_model(connection: Connection) -> None:
    class StoredLine(Line):
        warehouse: str

    class UndeclaredLine(StoredLine):
        pass

    event_type("stock.counted", schema=Line)
    event_type("stock.counted", version=2, schema=StoredLine)
    event_type("stock.counted", version=3, schema=StoredLine)
    line = StoredLine(sku="A", quantity=5, warehouse="izmir")

    with pytest.raises(InvalidRequestError, match=r"^version: .*StoredLine.*version 2"):
        emit(connection, "stock.counted", line, entity=("product", 1), version=1)
    emit(connection, "stock.counted", Line(sku="A", quantity=5), entity=("product", 1))
    emit(connection, "stock.counted", line, entity=("product", 1))
    emit(connection, "stock.counted", line, entity=("product", 1), version=3)
    emit(connection, "stock.counted", line.model_dump(), entity=("product", 1))
    emit(connection, "stock.counted", UndeclaredLine(**line.model_dump()), entity=("product", 1))

    versions = [version for (version,) in connection.execute("SELECT version FROM outbox_events ORDER BY seq")]
    assert versions == [1, 2, 3, 1, 2]


def test_pydantic_model_is_serialised_to_match_schema(connection: Connection) -> None:
    event_type("order.placed", schema=Placed)
    placed = Placed(order=1, lines=[], grandTotal=Decimal("1.10"), day=date(2026, 3, 1))

    emit(connection, "order.placed", placed, entity=("order", 1))

    row = connection.execute("SELECT data::text FROM outbox_events").fetchone()
    assert row == ('{"order":1,"lines":[],"grandTotal":"1.10","day":"2026-03-01"}',)


@pytest.mark.parametrize(
    ("name", "options", "field"),
    [
        ("order placed", {}, "type"),
        ("order.", {}, "type"),
        (None, {}, "type"),
        ("order.placed", {"version": 0}, "version"),
        ("order.placed", {"schema": 7}, "schema"),
        ("order.placed", {"schema": "missing.json"}, "schema"),
        ("order.placed", {"schema": {"type": "objct"}}, "schema"),
        ("order.placed", {"schema": {"$ref": "other.json"}}, "schema"),
    ],
)
def test_invalid_declaration_fails_immediately(
    name: Any, options: dict[str, Any], field: str, connection: Connection
) -> None:
    with pytest.raises(InvalidRequestError) as caught:
        event_type(name, **options)
    assert caught.value.field == field
    emit(connection, "order.placed", {}, entity=("order", 1))


def test_only_the_start_of_a_large_event_is_searched_for_addresses(connection: Connection) -> None:
    emit(connection, "order.placed", {"to": "a@shop.example", "note": "x " * 100_000}, entity=("order", 1))
    emit(connection, "order.paid", {"note": "x " * 100_000, "to": "a@shop.example"}, entity=("order", 1))

    [found] = find_event_types_with_email_addresses(connection)

    assert found.type == "order.placed"
    assert found.address_path == "data.to"


def test_types_whose_data_carry_addresses_are_found(connection: Connection) -> None:
    for n in range(3):
        emit(connection, "order.placed", {"lines": [{"to": [f"a{n}@shop.example"]}]}, entity=("order", n))
    emit(connection, "order.placed", {"note": "Ayşe <ayşe@örnek.example>"}, entity=("order", 1), version=2)
    emit(connection, "order.paid", {"image": "logo@2x.png", "at": "10 @ 3.50", "to": 7}, entity=("order", 1))

    found = find_event_types_with_email_addresses(connection)

    assert [(each.type, each.version, each.address_path) for each in found] == [
        ("order.placed", 1, "data.lines[].to[]"),
        ("order.placed", 2, "data.note"),
    ]
