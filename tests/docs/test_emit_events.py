"""Run the examples in the guide to emitting events."""

import re
from pathlib import Path
from typing import Any

import psycopg
import pytest
from sqlalchemy import create_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, sessionmaker

from outbox_mail import InvalidRequestError, emit, emit_many
from outbox_mail.constants import Priority
from outbox_mail.events import types
from tests.support.handles import driver_url


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True)
    status: Mapped[str]


class Customer(Base):
    __tablename__ = "customers"
    id: Mapped[int] = mapped_column(primary_key=True)
    country: Mapped[str]


def test_examples_emit_the_expected_events(
    root: Path, database_url: str, connection: psycopg.Connection[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(types, "_declared", {})
    examples = re.findall(r"```python\n(.*?)```", (root / "docs/how-to/emit-events.md").read_text(), re.DOTALL)
    engine = create_engine(driver_url(database_url, "psycopg"))
    Base.metadata.create_all(engine)
    names: dict[str, Any] = {"Session": sessionmaker(engine), "Order": Order, "__name__": "shop"}
    with names["Session"].begin() as session:
        session.add(Order(id=42, status="placed"))

    for example in examples:
        exec(example, names)
    [deduplicated] = [example for example in examples if "payment-7" in example]
    exec(deduplicated, names)
    engine.dispose()

    assert connection.execute("SELECT status FROM orders").fetchall() == [("cancelled",)]
    assert connection.execute("SELECT type, entity_id, seq FROM outbox_events ORDER BY position").fetchall() == [
        ("order.cancelled", "42", 1),
        ("stock.moved", "1", 1),
        ("stock.moved", "2", 1),
        ("customer.registered", "7", 1),
        ("order.placed", "43", 1),
        ("order.paid", "42", 2),
    ]
    with pytest.raises(InvalidRequestError, match=r"data\.parcels"):
        emit(connection, "order.shipped", {"order": 42, "parcels": "one"}, entity=("order", 42))


def test_repeated_load_emits_each_existing_row_once(
    root: Path, database_url: str, connection: psycopg.Connection[Any]
) -> None:
    section = (root / "docs/how-to/emit-events.md").read_text().partition("## Load existing rows")[2]
    example, *_ = re.findall(r"```python\n(.*?)```", section, re.DOTALL)
    engine = create_engine(driver_url(database_url, "psycopg"))
    Base.metadata.create_all(engine)
    connection.execute("INSERT INTO customers SELECT id, 'TR' FROM generate_series(1, 5) id")
    names: dict[str, Any] = {"Session": sessionmaker(engine), "Customer": Customer, "emit_many": emit_many}

    exec(example, names)
    names["load_customers"](batch_size=2)
    names["load_customers"]()
    engine.dispose()

    events = connection.execute("SELECT data, priority FROM outbox_events ORDER BY position").fetchall()
    assert events == [({"customer": id_, "country": "TR"}, Priority.BULK) for id_ in range(1, 6)]
