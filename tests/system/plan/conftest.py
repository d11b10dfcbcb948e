"""Tables with mostly finished rows, with stale or fresh planner statistics."""

from collections.abc import Iterator
from typing import Any

import psycopg
import pytest
from psycopg.sql import SQL

from outbox_mail.embedded import PostgresServer
from tests.support.emails import insert_emails

_STATUS = SQL(
    """CASE WHEN n % 100 < 90 THEN 'SENT' WHEN n % 100 < 97 THEN 'FAILED'
        WHEN n % 100 < 98 THEN 'SENDING' ELSE 'PENDING' END"""
)
_TIME = SQL("now() - n * interval '1 second'")

_FILL_EVENTS = """
    INSERT INTO outbox_event_deliveries (event_id, destination, type, status, claims, sent_at, failed_at, error_code,
        ordering_key, ordering_seq, created_at)
    SELECT gen_random_uuid(), destination, 'order.placed', status, 1, CASE status WHEN 'SENT' THEN now() END,
        CASE status WHEN 'FAILED' THEN now() END, CASE status WHEN 'FAILED' THEN 'http_422' END,
        destination || ':order:' || n, 1, now() - n * interval '1 second'
    FROM (SELECT n, CASE WHEN n % 2 = 0 THEN 'erp' ELSE 'crm' END AS destination,
        CASE WHEN n % 100 = 0 THEN 'FAILED' WHEN n % 2 = 0 AND n < 19000 THEN 'PENDING' ELSE 'SENT' END AS status
        FROM generate_series(1, 20000) n) rows"""
_TABLES = ("email_messages", "outbox_event_deliveries")

_STATISTICS = ("old statistics", "fresh statistics")


@pytest.fixture(scope="session")
def template_databases(postgres: PostgresServer) -> dict[str, str]:
    """The names of two template databases, with stale and with fresh statistics."""
    names = {}
    for kind in _STATISTICS:
        names[kind] = kind.replace(" ", "_")
        postgres.create_database(names[kind], template="migrated")
        with psycopg.connect(postgres.get_database_url(names[kind]), autocommit=True) as connection:
            for table in _TABLES:
                connection.execute(f"ALTER TABLE {table} SET (autovacuum_enabled = false)")
                connection.execute(f"ANALYZE {table}")
            insert_emails(
                connection, 20_000, _STATUS, since=_TIME, due_at=_TIME, to=["a@example.com"], template="T", claims=1
            )
            connection.execute(_FILL_EVENTS)
            if kind == "fresh statistics":
                connection.execute(f"VACUUM ANALYZE {', '.join(_TABLES)}")
    return names


@pytest.fixture(params=_STATISTICS)
def database_url(
    request: pytest.FixtureRequest, postgres: PostgresServer, template_databases: dict[str, str]
) -> Iterator[str]:
    """The URL of a copy of a template database, which is dropped after the test."""
    postgres.create_database("plans", template=template_databases[request.param])
    yield postgres.get_database_url("plans")
    with psycopg.connect(postgres.url, autocommit=True) as connection:
        connection.execute("DROP DATABASE plans WITH (FORCE)")


@pytest.fixture
def populated_db(connection: psycopg.Connection[Any]) -> psycopg.Connection[Any]:
    """A connection to the populated database."""
    return connection
