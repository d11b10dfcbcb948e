"""A database that is down, locked or not yet migrated only delays messages."""

from typing import Any

import psycopg

from outbox_mail.embedded import PostgresServer
from outbox_mail.operations.migrate import migrate
from outbox_mail.testing.waiting import wait_until
from tests.support.database_urls import reserve_refusing_url
from tests.support.emails import insert_email
from tests.support.relays import outages


def test_relay_stops_while_database_is_down(relays: Any) -> None:
    with reserve_refusing_url(password="secret") as url:
        running = relays.start(database_url=url)
        wait_until(lambda: outages(running))

        running.stop()

    assert not [outage for outage in outages(running) if "secret" in outage.reason]


def test_session_that_was_terminated_is_replaced(
    relays: Any, broker: Any, rows: Any, connection: psycopg.Connection[Any]
) -> None:
    relays.start(relay_poll_seconds=60)
    rows.add()
    wait_until(lambda: len(broker.ids()) == 1)

    connection.execute(
        "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name = 'outbox-mail relay'"
    )
    rows.add()

    wait_until(lambda: len(set(broker.ids())) == 2)


def test_relay_waits_for_missing_table(relays: Any, postgres: PostgresServer, broker: Any) -> None:
    postgres.create_database("not_migrated")
    relays.database_url = postgres.get_database_url("not_migrated")
    running = relays.start()
    wait_until(lambda: outages(running))

    migrate(relays.database_url)

    with psycopg.connect(relays.database_url, autocommit=True) as connection:
        insert_email(connection)
    wait_until(lambda: len(broker.ids()) == 1)


def test_locked_rows_are_skipped(relays: Any, broker: Any, rows: Any, database_url: str) -> None:
    locked, free = rows.add(2)
    with psycopg.connect(database_url) as other:
        other.execute("SELECT FROM email_messages WHERE id = %s FOR UPDATE", [locked])
        relays.once()
        assert broker.ids() == [free]

    relays.once()
    assert broker.ids() == [free, locked]
