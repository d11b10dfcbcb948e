"""A database whose outbox is in a schema that is on nobody's search path."""

from __future__ import annotations

from collections.abc import Iterator

import psycopg
import pytest

from outbox_mail.events import consumer
from outbox_mail.operations.migrate import migrate
from tests.support.databases import copy_database

# A reserved word, which works only if it is quoted.
SCHEMA = "order"
APPLICATION_TABLES = ("email_messages", "outbox_events")
_TEMPLATE = "separate_schema"


@pytest.fixture
def database_url(postgres, server_owner, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """Replaces the usual fixture. The role script has not run, and the application uses two of the outbox's names."""
    monkeypatch.setenv("OUTBOX_MAIL_SCHEMA", SCHEMA)
    if not server_owner("SELECT FROM pg_database WHERE datname = %s", [_TEMPLATE]):
        postgres.create_database(_TEMPLATE)
        with psycopg.connect(postgres.get_database_url(_TEMPLATE)) as connection:
            for table in APPLICATION_TABLES:
                connection.execute(f"CREATE TABLE {table} (note text)")
        migrate(postgres.get_database_url(_TEMPLATE))
    name = copy_database(server_owner, _TEMPLATE)
    yield postgres.get_database_url(name)
    server_owner.connected().execute(f"DROP DATABASE {name} WITH (FORCE)")


@consumer("separate_schema", database="FINANCE_DATABASE_URL")
def record_in_own_table(event, connection) -> None:
    """Write to the application's table, which fails if outbox-mail adds its schema to a consumer's SQL."""
    connection.execute("INSERT INTO outbox_events (note) VALUES (%s)", [event.type])
