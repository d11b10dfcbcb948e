"""A database without tables, for the tests of migrations."""

from collections.abc import Iterator

import psycopg
import pytest

from outbox_mail.embedded import PostgresServer

NAME = "operations_migrate"


@pytest.fixture
def empty_url(postgres: PostgresServer) -> Iterator[str]:
    """A database without tables."""
    postgres.create_database(NAME)
    yield postgres.get_database_url(NAME)
    with psycopg.connect(postgres.url, autocommit=True) as connection:
        connection.execute(f"DROP DATABASE {NAME} WITH (FORCE)")
