"""``is_database_read_only()`` is true only if the database rejects everyone's writes."""

from typing import Any

import psycopg
import pytest

from outbox_mail.outbox.db.read_only import is_database_read_only
from outbox_mail.outbox.db.timeouts import begin_read_only_transaction
from tests.support.read_only import make_database_read_only


@pytest.mark.quick
def test_database_setting_is_current_on_old_and_new_sessions(
    connection: psycopg.Connection[Any], database_url: str
) -> None:
    with make_database_read_only(database_url):
        opened_meanwhile = psycopg.connect(database_url, autocommit=True)
        during = [is_database_read_only(connection), is_database_read_only(opened_meanwhile)]
    with opened_meanwhile:
        after = [is_database_read_only(connection), is_database_read_only(opened_meanwhile)]

    assert during == [True, True]
    assert after == [False, False]


def test_read_only_transaction_does_not_count(connection: psycopg.Connection[Any]) -> None:
    with begin_read_only_transaction(connection, 3600, advice=""):
        assert not is_database_read_only(connection)


def test_read_only_url_does_not_count(database_url: str) -> None:
    with psycopg.connect(database_url, options="-c default_transaction_read_only=on") as session:
        assert not is_database_read_only(session)


def test_read_only_role_does_not_count_and_needs_no_privilege(
    connection: psycopg.Connection[Any], database_url: str
) -> None:
    connection.execute("CREATE ROLE only_reads LOGIN PASSWORD 'secret'")
    try:
        connection.execute("ALTER ROLE only_reads SET default_transaction_read_only = on")
        with psycopg.connect(database_url, user="only_reads", password="secret", autocommit=True) as session:
            assert not is_database_read_only(session)
            with make_database_read_only(database_url):
                assert is_database_read_only(session)
    finally:
        connection.execute("DROP ROLE only_reads")
