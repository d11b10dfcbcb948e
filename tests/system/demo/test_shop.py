"""The example shop commits its orders, emails and events atomically."""

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import psycopg
import pytest
from psycopg.rows import dict_row
from sqlalchemy import create_engine, select
from sqlalchemy.orm import Session

from examples.shop.accounts import request_password_reset
from examples.shop.checkout import CartLine, PaymentDeclinedError, cancel, checkout, ship
from examples.shop.models import Base, Customer, Order, PasswordReset
from examples.shop.money import format_money
from examples.shop.reports import send_monthly_report
from outbox_mail import Recipient
from outbox_mail.mail.secrets.stored_parameters import decrypt_parameters

CART = [CartLine("Mug", 2, 1450), CartLine("Salt & pepper <mill>", 1, 5400)]


@pytest.fixture
def session(database_url: str) -> Iterator[Session]:
    engine = create_engine(database_url.replace("postgresql://", "postgresql+psycopg://", 1))
    Base.metadata.create_all(engine)
    with Session(engine) as session:
        session.add(Customer(name="Ayşe Yılmaz", email="ayse@posta.example", locale="tr"))
        session.commit()
        yield session
    engine.dispose()


@pytest.fixture
def customer(session: Session) -> Customer:
    return session.scalars(select(Customer)).one()


def fetch_messages(connection: psycopg.Connection[Any]) -> list[dict[str, Any]]:
    with connection.cursor(row_factory=dict_row) as cursor:
        return cursor.execute("SELECT * FROM outbox_mail.email_messages ORDER BY id").fetchall()


def fetch_events(connection: psycopg.Connection[Any]) -> list[Any]:
    return connection.execute(
        "SELECT type, entity_id, seq, data FROM outbox_mail.outbox_events ORDER BY position"
    ).fetchall()


def test_order_and_confirmation_commit_together(
    session: Session, customer: Customer, connection: psycopg.Connection[Any]
) -> None:
    placed = checkout(session, customer, CART, currency="TRY")
    assert fetch_messages(connection) == []
    session.commit()
    (message,) = fetch_messages(connection)
    assert message["id"] == placed.confirmation_id
    assert message["status"] == "PENDING"
    assert message["to"] == ["Ayşe Yılmaz <ayse@posta.example>"]
    assert message["locale"] == "tr"
    assert message["entity_type"] == "order"
    assert message["entity_id"] == str(placed.order.id)
    assert message["parameters"]["order"]["total"] == "₺83,00"


def test_declined_payment_rolls_back_order_email_and_event(
    session: Session, customer: Customer, connection: psycopg.Connection[Any]
) -> None:
    with pytest.raises(PaymentDeclinedError):
        checkout(session, customer, CART, card_ok=False)
    session.rollback()
    assert session.scalars(select(Order)).all() == []
    assert fetch_messages(connection) == []
    assert fetch_events(connection) == []


def test_checkout_and_cancellation_emit_events(
    session: Session, customer: Customer, connection: psycopg.Connection[Any]
) -> None:
    order = checkout(session, customer, CART).order
    session.commit()
    cancel(session, order, "changed their mind")
    session.commit()
    number, mill = str(order.id), "Salt & pepper <mill>"
    assert fetch_events(connection) == [
        ("order.placed", number, 1, {"order": order.id, "total": 8300, "currency": "EUR"}),
        ("stock.moved", "Mug", 1, {"article": "Mug", "by": -2}),
        ("stock.moved", mill, 1, {"article": mill, "by": -1}),
        ("order.cancelled", number, 2, {"order": order.id, "reason": "changed their mind"}),
        ("stock.moved", "Mug", 2, {"article": "Mug", "by": 2}),
        ("stock.moved", mill, 2, {"article": mill, "by": 1}),
    ]


def test_a_shipping_notice_follows_its_confirmation(
    session: Session, customer: Customer, connection: psycopg.Connection[Any]
) -> None:
    placed = checkout(session, customer, CART)
    ship(session, placed.order, {"carrier": "Yurtiçi", "number": "1", "url": "https://track.shop.example/1"})
    session.commit()
    first, second = fetch_messages(connection)
    assert first["ordering_key"] == second["ordering_key"]
    assert first["ordering_seq"] < second["ordering_seq"]


def test_password_reset_email_has_high_priority_and_expires_with_its_code(
    session: Session, customer: Customer, connection: psycopg.Connection[Any]
) -> None:
    request_password_reset(session, customer)
    session.commit()
    (message,) = fetch_messages(connection)
    reset = session.scalars(select(PasswordReset)).one()
    assert message["priority"] == 1
    assert abs(message["expires_at"] - reset.expires_at) < timedelta(seconds=1)
    assert "code" not in message["parameters"]
    assert decrypt_parameters(message["id"], message["parameters"], None)["code"] not in reset.code_digest


def test_monthly_report_attaches_sales_csv(
    session: Session, customer: Customer, connection: psycopg.Connection[Any], tmp_path: Path
) -> None:
    checkout(session, customer, CART)
    month = datetime.now(UTC).date().replace(day=1)
    send_monthly_report(session, month, Recipient("Owner", "owner@shop.example"), tmp_path / "files")
    session.commit()
    report = fetch_messages(connection)[-1]
    (attachment,) = report["attachments"]
    path = Path(attachment["storage_ref"].removeprefix("file://"))
    assert path.read_text().splitlines()[1] == "Salt & pepper <mill>,EUR,1,54.00"
    assert attachment["content_type"] == "text/csv"
    assert report["priority"] == 3
    assert report["parameters"]["orders"] == 1


@pytest.mark.parametrize(
    ("amount", "currency", "locale", "text"),
    [
        (124990, "TRY", "tr", "₺1.249,90"),
        (124990, "EUR", "en", "€1,249.90"),
        (5, "EUR", "tr-TR", "€0,05"),
        (100, "CHF", "en", "CHF 1.00"),
    ],
)
def test_amounts_are_formatted_for_the_locale(amount: int, currency: str, locale: str, text: str) -> None:
    assert format_money(amount, currency, locale) == text
