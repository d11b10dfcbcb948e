"""The schema check that every entry point runs before it starts work."""

from typing import Any

import psycopg
import pytest

from outbox_mail.operations.migrate import migrate
from outbox_mail.operations.schema.role_script import build_roles_sql
from outbox_mail.operations.schema.version_check import find_schema_problem, has_outdated_grants
from tests.support.downgrades import downgrade
from tests.support.logins import build_role_url

Connection = psycopg.Connection[Any]


@pytest.mark.parametrize("role", ["worker", "relay"])
def test_roles_wait_for_their_grants_after_a_migration(connection: Connection, database_url: str, role: str) -> None:
    with psycopg.connect(build_role_url(role, database_url), autocommit=True) as restricted:
        downgrade(database_url, "0007")
        migrate(database_url)
        assert "migrate --roles" in (find_schema_problem(restricted) or "")

        connection.execute(build_roles_sql().encode())
        assert find_schema_problem(restricted) is None


def test_relay_waits_for_its_grant_on_the_columns_of_a_migration(connection: Connection, database_url: str) -> None:
    with psycopg.connect(build_role_url("relay", database_url), autocommit=True) as relay:
        downgrade(database_url, "0016")
        connection.execute(build_roles_sql().encode())

        migrate(database_url)

        assert "migrate --roles" in (find_schema_problem(relay) or "")


@pytest.mark.parametrize("role", ["worker", "producer", "api", "console"])
def test_roles_that_write_parameters_need_the_grant_for_their_types(
    connection: Connection, database_url: str, role: str
) -> None:
    with psycopg.connect(build_role_url(role, database_url), autocommit=True) as restricted:
        assert not has_outdated_grants(restricted)

        connection.execute(f"REVOKE ALL (parameter_types) ON email_messages FROM outbox_{role}".encode())

        assert has_outdated_grants(restricted)


@pytest.mark.parametrize("role", ["worker", "relay", "beat"])
def test_newer_and_unversioned_schemas_are_accepted(connection: Connection, database_url: str, role: str) -> None:
    with psycopg.connect(build_role_url(role, database_url), autocommit=True) as restricted:
        connection.execute("UPDATE outbox_alembic_version SET version_num = '0999'")
        assert find_schema_problem(restricted) is None

        connection.execute("DROP TABLE outbox_alembic_version")
        assert find_schema_problem(restricted) is None

        connection.execute("DROP SCHEMA public CASCADE")
        assert find_schema_problem(restricted) is not None


def test_relay_waits_for_the_privilege_to_record_waits(connection: Connection, database_url: str) -> None:
    with psycopg.connect(build_role_url("relay", database_url), autocommit=True) as relay:
        connection.execute("REVOKE UPDATE (waits_for) ON outbox_event_deliveries FROM outbox_relay")

        assert "migrate --roles" in (find_schema_problem(relay) or "")


@pytest.mark.parametrize("role", ["worker", "relay", "beat"])
def test_services_accept_the_previous_schema_and_nothing_older(database_url: str, role: str) -> None:
    with psycopg.connect(build_role_url(role, database_url), autocommit=True) as restricted:
        downgrade(database_url, "0021")
        assert find_schema_problem(restricted) is None

        downgrade(database_url, "0020")
        assert "Run outbox-mail migrate" in (find_schema_problem(restricted) or "")
