"""``doctor`` reports server, database and role settings that interfere with delivery."""

from collections.abc import Iterator
from typing import Any

import psycopg
import pytest

from outbox_mail.embedded import PostgresServer
from outbox_mail.operations.doctor import Severity
from outbox_mail.operations.health import assess_health
from outbox_mail.settings import load_settings
from tests.support.doctor_checks import run_session_checks


@pytest.fixture(params=["LATIN9", "SQL_ASCII"])
def encoded_database(request: pytest.FixtureRequest, postgres: PostgresServer) -> Iterator[tuple[str, str]]:
    """An encoding and the URL of a database that has it."""
    with psycopg.connect(postgres.url, autocommit=True) as connection:
        connection.execute(f"CREATE DATABASE encoded ENCODING '{request.param}' LOCALE 'C' TEMPLATE template0")
        yield request.param, postgres.get_database_url("encoded")
        connection.execute("DROP DATABASE encoded WITH (FORCE)")


def test_read_only_connection_is_reported(database_url: str) -> None:
    check = run_session_checks(database_url, default_transaction_read_only="on")["writes"]

    assert check.level is Severity.PROBLEM
    assert check.found.endswith("for this connection")


def test_full_disk_is_reported_first(database_url: str, connection: psycopg.Connection[Any]) -> None:
    connection.execute(
        """CREATE FUNCTION public.repeat(text, int) RETURNS text LANGUAGE plpgsql AS
            $$ BEGIN RAISE 'could not write to file: No space left on device' USING ERRCODE = 'disk_full'; END $$"""
    )
    assert run_session_checks(database_url, search_path="public,pg_catalog")["disk"].level is Severity.PROBLEM

    connection.execute("SET search_path = public, outbox_mail, pg_catalog")
    told = assess_health(connection, load_settings(database_url=database_url))

    assert "disk is full" in told.sentence


def test_non_durable_commits_are_reported(database_url: str) -> None:
    assert run_session_checks(database_url, synchronous_commit="off")["commits"].level is Severity.WARNING
    assert "commits" not in run_session_checks(database_url, synchronous_commit="local")


def test_strict_isolation_behind_pooler_is_reported(database_url: str) -> None:
    assert run_session_checks(database_url, pooler=True, default_transaction_isolation="serializable")[
        "isolation"
    ].advice
    assert "isolation" not in run_session_checks(database_url, default_transaction_isolation="serializable")


def test_non_utf8_database_is_reported(encoded_database: tuple[str, str]) -> None:
    encoding, url = encoded_database
    check = run_session_checks(url)["encoding"]

    assert check.level is Severity.WARNING
    assert encoding in check.found
    assert ("client_encoding=utf8" in check.advice) is (encoding == "SQL_ASCII")


def test_variable_that_names_the_wrong_schema_is_reported(
    connection: psycopg.Connection[Any], database_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    connection.execute("ALTER SCHEMA outbox_mail RENAME TO shop")
    monkeypatch.setenv("OUTBOX_MAIL_SCHEMA", "mail")

    check = run_session_checks(database_url)["migrations"]

    assert check.level is Severity.PROBLEM
    assert "in the schema shop" in check.found
    assert "OUTBOX_MAIL_SCHEMA=shop" in check.advice
    monkeypatch.setenv("OUTBOX_MAIL_SCHEMA", "shop")
    assert run_session_checks(database_url)["migrations"].level is Severity.OK


def test_excess_privileges_are_reported(database_url: str) -> None:
    with psycopg.connect(database_url, application_name="outbox-mail relay"):
        check = run_session_checks(database_url)["rights"]
    assert check.level is Severity.OK
    assert check.found.startswith("relay: connected as the owner")
