"""Corrections work with the roles of 0.5.0, after migration 0019 adds the column for ``retries``."""

from collections.abc import Iterator
from pathlib import Path

import psycopg
import pytest

from outbox_mail import Priority, emit, get_event_statuses
from outbox_mail.events.outbox import EVENTS
from outbox_mail.operations.migrate import migrate
from outbox_mail.operations.schema.role_script import build_roles_sql
from outbox_mail.operations.schema.version_check import find_schema_problem
from outbox_mail.outbox.relay_queries import take_due_rows
from tests.support.correcting_shop import REJECTION, WHOLE_ORDER, Shop, shop, start
from tests.support.downgrades import downgrade
from tests.support.event_worker import ORDER, Connection
from tests.support.logins import build_role_url

__all__ = ["shop", "start"]

READ_PRIVILEGES = """
    SELECT unnest(attacl)::text FROM pg_attribute
    WHERE attrelid = 'outbox_events'::regclass AND attname = 'retried_types' ORDER BY 1"""


@pytest.fixture
def old_roles_sql(format_15_release: Path) -> bytes:
    return (format_15_release / "docs/reference/roles.sql").read_bytes()


@pytest.fixture
def producer(shop: Shop, database_url: str, old_roles_sql: bytes) -> Iterator[Connection]:
    """A producer's connection to a database that has the schema and the privileges of 0.5.0."""
    with psycopg.connect(build_role_url("producer", database_url), autocommit=True, prepare_threshold=0) as producer:
        downgrade(database_url, "0017")
        shop.connection.execute(old_roles_sql)
        shop.relay.prepare_threshold = 0
        yield producer


def assert_order_is_corrected(shop: Shop, producer: Connection, number: int) -> None:
    order, customer = ("order", number), ("customer", number)
    rejected = shop.emit("order.placed", order)
    shop.worker.deliver(rejected, REJECTION)
    registered = shop.emit("customer.registered", customer)
    paid = shop.emit("order.paid", order)
    correction = emit(producer, "order.changed", {}, entity=order, requires=[customer], replaces=WHOLE_ORDER)
    shop.route()
    with shop.relay.transaction():
        take_due_rows(shop.relay, EVENTS, dict.fromkeys(Priority, 10), limit=10, provider=None)

    assert [status.state for status in get_event_statuses(producer, ids=[paid])] == ["blocked"]
    assert shop.drain() == [registered, correction, paid]
    assert [status.state for status in get_event_statuses(producer, ids=[rejected])] == ["replaced"]
    assert "replaces" in shop.worker.run("show", str(correction)).out
    assert find_schema_problem(shop.relay) is None

    shop.worker.replay("--entity", f"order:{number}")
    assert shop.drain() == [correction, paid]


def test_corrections_work_after_the_migration(shop: Shop, producer: Connection, database_url: str) -> None:
    migrate(database_url)
    assert_order_is_corrected(shop, producer, 1)


def test_retries_needs_only_the_migration(shop: Shop, producer: Connection, database_url: str) -> None:
    migrate(database_url)
    paid = shop.reject("order.paid")

    change = emit(producer, "order.changed", {}, entity=ORDER, retries=["order.paid"])

    assert shop.drain() == [change, paid]


@pytest.mark.usefixtures("producer")
def test_migration_grants_what_the_roles_script_would(connection: Connection, database_url: str) -> None:
    migrate(database_url)
    inherited = connection.execute(READ_PRIVILEGES).fetchall()

    connection.execute(build_roles_sql().encode())

    assert inherited
    assert connection.execute(READ_PRIVILEGES).fetchall() == inherited


def test_relay_asks_for_the_roles_if_0_5_0_revoked_the_column(shop: Shop, old_roles_sql: bytes) -> None:
    # Without this record, the script cannot tell that the schema is newer.
    shop.connection.execute("UPDATE outbox_alembic_version SET version_num = '0017'")
    shop.connection.execute(old_roles_sql)
    shop.connection.execute("UPDATE outbox_alembic_version SET version_num = '0021'")

    assert "migrate --roles" in find_schema_problem(shop.relay)
