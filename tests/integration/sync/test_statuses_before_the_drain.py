"""A row is ``waiting`` from the statement that changes it, although a worker emits its event later."""

import asyncio
from collections.abc import Iterator
from typing import Any

import psycopg
import pytest

from outbox_mail import NO_ACCOUNT, aget_event_statuses, emit, get_event_statuses
from outbox_mail.outbox.write import drivers
from tests.support.downgrades import downgrade
from tests.support.erp_shop import Customer
from tests.support.handles import ASYNC_HANDLES
from tests.support.local_erp_shop import LocalShop, shop
from tests.support.logins import build_role_url

__all__ = ["shop"]

ADA, BOB = ("customer", 7), ("customer", 8)


@pytest.fixture
def producer(database_url: str) -> Iterator[psycopg.Connection[Any]]:
    with psycopg.connect(build_role_url("producer", database_url), autocommit=True) as connection:
        yield connection


@pytest.fixture
def changed_shop(shop: LocalShop) -> LocalShop:
    """A shop in which Ada was sent and has changed twice since, and Bob is new."""
    shop.deploy()
    shop.save(*ADA)
    assert shop.deliver() == []
    shop.drains_at_commit = False
    shop.save(*ADA, name="Ada")
    shop.save(*ADA, phone="1")
    shop.save(*BOB)
    return shop


def summarize(handle: Any, **arguments: Any) -> list[tuple[Any, int, str]]:
    statuses = get_event_statuses(handle, **{"entities": [ADA, BOB]} | arguments)
    return [(each.entity, each.sequence, each.state) for each in statuses]


def test_undrained_change_is_the_newest_status(changed_shop: LocalShop, producer) -> None:
    waiting = [(ADA, 2, "waiting"), (BOB, 1, "waiting")]
    for destination in (None, "erp"):
        assert summarize(producer, destination=destination) == [(ADA, 1, "sent"), *waiting]
        assert summarize(producer, destination=destination, latest=True) == waiting
    assert summarize(producer, destination="crm") == summarize(producer, entities=[("product", 7)]) == []
    sent, change = get_event_statuses(producer, entities=[ADA])
    assert (change.event_id, change.type, change.destination) == (None, "sync.erp.customer", "erp")
    assert change.remote_id == sent.remote_id == str(changed_shop.get_record(*ADA)["id"])
    assert summarize(producer, ids=[sent.event_id]) == [(ADA, 1, "sent")]

    changed_shop.drain()
    assert summarize(producer, latest=True) == waiting
    assert changed_shop.deliver() == []
    assert summarize(producer, latest=True) == [(ADA, 2, "sent"), (BOB, 1, "sent")]


def test_change_is_waiting_in_the_transaction_that_saves_it(shop: LocalShop, producer) -> None:
    shop.deploy()
    with shop.sessions.begin() as session:
        session.add(Customer(id=7))
        session.flush()

        assert summarize(session) == [(ADA, 1, "waiting")]
        assert summarize(producer) == []


def test_asynchronous_handles_see_the_change(changed_shop: LocalShop) -> None:
    async def read_states(open_handle: Any) -> list[str]:
        async with open_handle(changed_shop.database_url) as handle:
            statuses = await aget_event_statuses(handle, entities=[ADA], destination="erp")
        return [each.state for each in statuses]

    for open_handle in ASYNC_HANDLES:
        assert asyncio.run(read_states(open_handle)) == ["sent", "waiting"]


def test_change_is_newer_than_a_remote_id_that_has_outlived_its_event(changed_shop: LocalShop, producer) -> None:
    changed_shop.apply_retention()

    assert summarize(producer, entities=[ADA]) == [(ADA, 1, "sent"), (ADA, 2, "waiting")]


def test_change_with_an_account_is_hidden_from_other_accounts(changed_shop: LocalShop, producer) -> None:
    def list_accounts_that_see_bob() -> list[str | None]:
        accounts = ("oak", "elm", NO_ACCOUNT)
        return [
            each.account for name in accounts for each in get_event_statuses(producer, entities=[BOB], account=name)
        ]

    assert list_accounts_that_see_bob() == ["oak", "elm", None]
    changed_shop.connection.execute("UPDATE outbox_sync_changes SET account = 'oak'")
    assert list_accounts_that_see_bob() == ["oak"]
    changed_shop.connection.execute("UPDATE outbox_sync_changes SET account = NULL, due_at = 'infinity'")
    assert list_accounts_that_see_bob() == ["oak", "elm", None]


def test_role_that_cannot_read_the_changes_sees_the_events(changed_shop: LocalShop, producer) -> None:
    query = "SELECT DISTINCT grantee::regrole::text FROM pg_class, aclexplode(relacl) WHERE grantee <> relowner AND "
    for (role,) in changed_shop.connection.execute(query + "oid = 'outbox_sync_changes'::regclass").fetchall():
        changed_shop.connection.execute(f"REVOKE ALL ON outbox_sync_changes FROM {role}")

    assert summarize(producer) == [(ADA, 1, "sent")]


@pytest.mark.parametrize("revision", [None, "0030"])
def test_database_without_a_sync_takes_one_query(connection, database_url, monkeypatch, revision: str | None) -> None:
    emit(connection, "customer.created", {}, entity=ADA)
    if revision:
        downgrade(database_url, revision)
    drivers.locate_schema_on(connection)
    statements, execute = [], drivers._execute
    monkeypatch.setattr(drivers, "_execute", lambda cursor, each: statements.append(each) or execute(cursor, each))

    assert summarize(connection) == [(ADA, 1, "waiting")]
    assert len(statements) == 1


def test_changes_are_looked_up_by_their_primary_key(changed_shop: LocalShop, monkeypatch) -> None:
    def explain(cursor: Any, statement: drivers.Statement) -> drivers.Rows:
        plans.extend(line for (line,) in execute(cursor, statement._replace(sql=f"EXPLAIN {statement.sql}")))
        return execute(cursor, statement)

    connection = changed_shop.connection
    connection.execute("ANALYZE outbox_sync_changes")
    connection.execute("INSERT INTO shop_customer (id) SELECT generate_series(100, 5000)")
    plans, execute = [], drivers._execute
    monkeypatch.setattr(drivers, "_execute", explain)

    assert summarize(connection, entities=[BOB], destination="erp") == [(BOB, 1, "waiting")]
    assert any("outbox_sync_changes_pkey" in line for line in plans)
    assert not any("outbox_sync_changes_due" in line or "Seq Scan on outbox_sync" in line for line in plans)
