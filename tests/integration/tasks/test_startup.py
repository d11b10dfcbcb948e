"""The schema check that every entry point runs before it starts work."""

from typing import Any

import psycopg
import pytest

from outbox_mail.operations.migrate import migrate
from outbox_mail.operations.schema.version_check import find_schema_problem
from tests.support.downgrades import downgrade
from tests.support.logins import build_role_url

Connection = psycopg.Connection[Any]


@pytest.mark.parametrize("role", ["worker", "relay", "beat"])
def test_newer_and_unversioned_schemas_are_accepted(connection: Connection, database_url: str, role: str) -> None:
    with psycopg.connect(build_role_url(role, database_url), autocommit=True) as restricted:
        connection.execute("UPDATE outbox_alembic_version SET version_num = '0999'")
        assert find_schema_problem(restricted) is None

        connection.execute("DROP TABLE outbox_alembic_version")
        assert find_schema_problem(restricted) is None

        connection.execute("DROP SCHEMA outbox_mail CASCADE")
        assert find_schema_problem(restricted) is not None


@pytest.mark.parametrize("role", ["worker", "relay", "beat"])
def test_services_ask_for_the_latest_migration(database_url: str, role: str) -> None:
    with psycopg.connect(build_role_url(role, database_url), autocommit=True) as restricted:
        downgrade(database_url)
        assert "Run outbox-mail migrate" in (find_schema_problem(restricted) or "")

        migrate(database_url)
        assert find_schema_problem(restricted) is None
