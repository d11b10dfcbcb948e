"""Run the README's examples."""

import json
import re
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import httpx2
import psycopg
import pytest
from sqlalchemy import create_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, sessionmaker

from outbox_mail import enqueue
from outbox_mail.testing.sink import Sink
from outbox_mail.testing.syncs import run_sync
from outbox_mail.testing.waiting import wait_until
from tests.support.handles import driver_url
from tests.support.receiver_process import read_snippet
from tests.support.tutorials import TutorialRunner


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True)
    status: Mapped[str]


class SyncedBase(DeclarativeBase):
    pass


class SyncedCustomer(SyncedBase):
    __tablename__ = "customers"
    id: Mapped[int] = mapped_column(primary_key=True)
    name: Mapped[str]


class SyncedOrder(SyncedBase):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True)
    customer_id: Mapped[int]
    status: Mapped[str]


def test_example_commits_the_order_email_and_event(
    root: Path, database_url: str, connection: psycopg.Connection[Any]
) -> None:
    engine = create_engine(driver_url(database_url, "psycopg"))
    Base.metadata.create_all(engine)
    connection.execute("ALTER SEQUENCE orders_id_seq RESTART WITH 41")
    names: dict[str, Any] = {"Session": Session, "engine": engine}
    example, _, _ = re.findall(r"```python\n(.*?)```", (root / "README.md").read_text(), re.DOTALL)
    for name, email in (("can", "can@example.com"), ("ayse@old-job.example", "ayse@example.com")):
        customer = SimpleNamespace(name=name, email=email)
        exec(example, names | {"customer": customer, "order": Order(status="placed")})
    engine.dispose()

    assert connection.execute("""SELECT "to"[1], idempotency_key, entity_id FROM email_messages""").fetchall() == [
        ("can <can@example.com>", "order-41-confirmed", "41"),
        ('"ayse@old-job.example" <ayse@example.com>', "order-42-confirmed", "42"),
    ]
    assert connection.execute("SELECT type, entity_id FROM outbox_events ORDER BY entity_id").fetchall() == [
        ("order.placed", "41"),
        ("order.placed", "42"),
    ]
    assert connection.execute("SELECT id, status FROM orders").fetchall() == [
        (41, "placed"),
        (42, "placed"),
    ]


def test_second_example_cancels_the_reminder_and_prints_the_states(
    root: Path, connection: psycopg.Connection[Any], capsys: pytest.CaptureFixture[str]
) -> None:
    _, example, _ = re.findall(r"```python\n(.*?)```", (root / "README.md").read_text(), re.DOTALL)
    for template in ("ORDER_CONFIRMED", "PAYMENT_REMINDER"):
        enqueue(connection, to="ayse@example.com", template=template, entity=("order", 42))

    exec(example, {"session": connection, "order": SimpleNamespace(id=42)})

    assert capsys.readouterr().out == "ORDER_CONFIRMED waiting\nPAYMENT_REMINDER cancelled\n"


def test_sync_example_creates_the_customer_before_its_order(root: Path, database_url: str) -> None:
    engine = create_engine(driver_url(database_url, "psycopg"))
    SyncedBase.metadata.create_all(engine)
    names: dict[str, Any] = {"Customer": SyncedCustomer, "Order": SyncedOrder, "Session": sessionmaker(engine)}
    *_, example = re.findall(r"```python\n(.*?)```", (root / "README.md").read_text(), re.DOTALL)
    exec(read_snippet(root, "api", "keep-an-erp-in-step") + example, names)
    records = {"/customers": [], "/orders": []}

    def answer(request: httpx2.Request) -> httpx2.Response:
        path = request.url.path
        if request.method == "POST":
            records[path].append({"id": f"{path[1]}1", **json.loads(request.content)})
            return httpx2.Response(201, json=records[path][-1])
        return httpx2.Response(200, json=records["/customers"][0] if path == "/customers/c1" else records[path])

    with names["Session"].begin() as session:
        session.add_all([SyncedOrder(id=41, customer_id=7, status="placed"), SyncedCustomer(id=7, name="Ada")])
    run_sync(names["erp"], transport=answer)
    engine.dispose()

    assert records == {
        "/customers": [{"id": "c1", "reference": "7", "name": "Ada"}],
        "/orders": [{"id": "o1", "reference": "41", "customer": "c1", "status": "placed"}],
    }


@pytest.mark.timeout(600)
def test_production_setup_creates_its_own_schema_and_waits_for_a_new_template(
    root: Path, database_url: str, connection: psycopg.Connection[Any], tmp_path: Path
) -> None:
    section = (root / "README.md").read_text().partition("## Run in production")[2]
    settings, commands = re.findall(r"```\w+\n(.*?)```", section, re.DOTALL)
    _install, migrate, run = (line.partition("#")[0].strip() for line in commands.splitlines())
    connection.execute("DROP SCHEMA outbox_mail CASCADE")
    runner = TutorialRunner(tmp_path)
    runner.write("templates/WELCOME/subject.txt", "Welcome")
    runner.write("templates/WELCOME/body.txt", "Hello.")

    with Sink() as sink:
        settings = re.sub(r"postgresql://\S+", database_url, settings)
        settings = re.sub(r"smtp://\S+", sink.url, settings)
        runner.write("outbox.env", settings.replace("/srv/shop", str(tmp_path)))
        runner.run_and_check(migrate, "…\n")
        enqueue(connection, to="ayse@example.com", template="NEW")
        runner.start_in_background(f"exec {run}")
        try:
            errors = "SELECT error_code FROM email_messages WHERE error_code IS NOT NULL"
            wait_until(lambda: connection.execute(errors).fetchall(), 120, "the old worker to try the email")
        finally:
            runner.stop()
        assert connection.execute("SELECT status FROM email_messages").fetchall() == [("PENDING",)]

        (tmp_path / "templates/WELCOME").rename(tmp_path / "templates/NEW")
        runner = TutorialRunner(tmp_path)
        runner.start_in_background(f"exec {run}")
        try:
            (email,) = sink.wait_for(1, timeout_seconds=120)
        finally:
            runner.stop()

    schemas = "SELECT DISTINCT schemaname FROM pg_stat_user_tables"
    assert connection.execute(schemas).fetchall() == [("outbox_mail",)]
    assert b"From: Example Shop <shop@example.com>" in email.data
