"""``catch_up()`` emits many events in each transaction, and the application never suffers for it."""

import subprocess
import sys
from pathlib import Path

import pytest
from sqlalchemy import Column, Integer, Text, create_engine
from sqlalchemy.orm import declarative_base, sessionmaker

from outbox_mail.sync import Kind, Sync, SyncCounts
from tests.support.catch_up_locks import ROWS, UnusedApi, check_application_is_no_deadlock_victim, list_emitted

ROOT = Path(__file__).parents[3]
Base = declarative_base()


class Customer(Base):
    __tablename__ = "shop_customer"
    id = Column(Integer, primary_key=True)
    name = Column(Text)


@pytest.fixture
def engine(connection, database_url):
    made = create_engine(database_url.replace("postgresql:", "postgresql+psycopg:"))
    Base.metadata.create_all(made)
    connection.execute("INSERT INTO shop_customer SELECT n, 'Ada' FROM generate_series(1, %s) n", [ROWS])
    yield made
    Base.metadata.drop_all(made)
    made.dispose()


def build_sync(bind):
    kinds = [Kind("customer", Customer, lambda customer: {"name": customer.name})]
    return Sync("erp", UnusedApi, kinds, sessions=sessionmaker(bind))


def test_transaction_has_up_to_a_hundred_events(connection, engine):
    assert build_sync(engine).catch_up() == SyncCounts(checked=ROWS, emitted=ROWS)

    sizes = connection.execute("SELECT count(*) FROM outbox_events GROUP BY CAST(xmin AS text) ORDER BY min(position)")
    assert sizes.fetchall() == [(100,), (100,), (50,)]
    assert list_emitted(connection) == list(range(1, ROWS + 1))


@pytest.mark.parametrize("is_entity_known", [False, True])
def test_application_is_no_deadlock_victim(connection, database_url, engine, is_entity_known):
    if is_entity_known:
        connection.execute("INSERT INTO outbox_event_entities VALUES ('customer', '150', 0)")

    check_application_is_no_deadlock_victim(database_url, build_sync(engine).catch_up)


def test_enclosing_transaction_keeps_its_lock_timeout(engine):
    with engine.begin() as handle:
        handle.exec_driver_sql("SET LOCAL lock_timeout = '7s'")

        assert build_sync(handle).catch_up().emitted == ROWS

        assert handle.exec_driver_sql("SHOW lock_timeout").scalar() == "7s"


def test_django_application_is_no_deadlock_victim(connection, database_url):
    command = [sys.executable, "-m", "tests.support.django_sync.catch_up_case", database_url]

    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)

    assert result.returncode == 0, result.stderr
    assert "passed" in result.stdout
