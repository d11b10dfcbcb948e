"""Accounts stay apart if the outbox has its own schema."""

from __future__ import annotations

from outbox_mail.operations.schema.role_script import build_roles_sql
from tests.support.account_programs import Platform, find_differences
from tests.support.separate_schema import SCHEMA, database_url

__all__ = ["database_url"]


def test_each_account_gets_the_result_that_it_would_get_alone(database_url, connection, tmp_path):
    connection.execute(build_roles_sql(SCHEMA).encode())

    with Platform(database_url, tmp_path, schema=SCHEMA) as platform:
        differences = find_differences(platform, seed=13)
        assert platform.run("erase", "--account", "gym", "--everything", "--yes").code == 0

    assert not differences, "\n".join(differences)
