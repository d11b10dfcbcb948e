"""``doctor`` names whatever holds back vacuum."""

import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psycopg
import pytest

from outbox_mail.embedded import PostgresServer
from outbox_mail.operations.doctor import Severity, database
from outbox_mail.testing.waiting import wait_until

Connection = psycopg.Connection[Any]
_SETTINGS = {"fsync": "off", "max_prepared_transactions": "1", "wal_level": "logical"}
_OLD = 50


@pytest.fixture(scope="module")
def servers() -> Iterator[tuple[PostgresServer, Path]]:
    """A server of its own, because the check sees all databases, and a copy of its folder for a standby."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        folder.chmod(0o755)
        with PostgresServer(folder / "primary", settings=_SETTINGS) as server, psycopg.connect(server.url) as admin:
            admin.execute("CREATE ROLE ordinary")
        # Unlike shutil, cp keeps the owner of the files.
        subprocess.run(["cp", "-a", folder / "primary", folder / "standby"], check=True)
        (folder / "standby" / "data" / "standby.signal").touch()
        with PostgresServer(folder / "primary", settings=_SETTINGS) as server:
            yield server, folder / "standby"


@pytest.fixture
def url(servers: tuple[PostgresServer, Path]) -> str:
    return servers[0].url


@pytest.fixture
def doctor(url: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[Connection]:
    monkeypatch.setattr(database, "_OLD_SNAPSHOT_TRANSACTIONS", _OLD)
    with psycopg.connect(url, autocommit=True) as connection:
        yield connection


@pytest.fixture
def report(url: str) -> Iterator[Connection]:
    """A session that holds a snapshot."""
    with psycopg.connect(url, application_name="report") as connection:
        connection.isolation_level = psycopg.IsolationLevel.REPEATABLE_READ
        connection.execute("SELECT 'ada@example.com'")
        yield connection


def run_many_transactions(connection: Connection) -> None:
    for _ in range(_OLD):
        connection.execute("SELECT pg_current_xact_id()")


@pytest.mark.usefixtures("report")
def test_short_transaction_on_a_busy_server_is_not_reported(doctor: Connection) -> None:
    run_many_transactions(doctor)

    assert database.check_long_transactions(doctor).level is Severity.OK


def test_session_is_named_without_its_query(
    doctor: Connection, report: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(database, "LONG_TRANSACTION_SECONDS", 0.0)

    check = database.check_long_transactions(doctor)

    assert f"pid {report.info.backend_pid} (report, idle in transaction) of role outbox open for " in check.found
    assert "ada@example.com" not in str(check)


def test_session_of_another_role_is_named_once_it_is_far_behind(doctor: Connection, report: Connection) -> None:
    doctor.execute("SET ROLE ordinary")
    assert database.check_long_transactions(doctor).level is Severity.OK

    run_many_transactions(doctor)

    found = database.check_long_transactions(doctor).found
    assert found.startswith(f"pid {report.info.backend_pid} (report, state hidden) of role outbox is ")


def test_short_query_is_not_blamed_for_an_old_write_transaction(doctor: Connection, url: str) -> None:
    with psycopg.connect(url, application_name="culprit") as culprit, psycopg.connect(url) as web:
        culprit.execute("SELECT pg_current_xact_id()")
        run_many_transactions(doctor)
        web.isolation_level = psycopg.IsolationLevel.REPEATABLE_READ
        web.execute("SELECT 1")
        doctor.execute("SET ROLE ordinary")

        found = database.check_long_transactions(doctor).found

        assert f"pid {culprit.info.backend_pid} " in found
        assert f"pid {web.info.backend_pid} " not in found


def test_session_in_another_database_is_named_only_if_it_writes(
    doctor: Connection, url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(database, "LONG_TRANSACTION_SECONDS", 0.0)
    with psycopg.connect(url, dbname="template1", application_name="other") as other:
        other.isolation_level = psycopg.IsolationLevel.REPEATABLE_READ
        other.execute("SELECT 1")
        assert database.check_long_transactions(doctor).level is Severity.OK

        other.execute("SELECT pg_current_xact_id()")

        assert "(other, " in database.check_long_transactions(doctor).found


@pytest.mark.usefixtures("report")
def test_advice_fits_the_cause(doctor: Connection, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(database, "LONG_TRANSACTION_SECONDS", 0.0)

    output = str(database.check_long_transactions(doctor))

    assert "Let a backup or report finish" in output
    assert "PREPARED" not in output
    assert "slot" not in output


def test_prepared_transaction_is_named(doctor: Connection, monkeypatch: pytest.MonkeyPatch) -> None:
    doctor.execute("BEGIN; PREPARE TRANSACTION 'forgotten'")
    recent = database.check_long_transactions(doctor)
    monkeypatch.setattr(database, "LONG_TRANSACTION_SECONDS", 0.0)
    old = database.check_long_transactions(doctor)
    doctor.execute("ROLLBACK PREPARED 'forgotten'")

    assert recent.level is Severity.OK
    assert "prepared transaction 'forgotten' of role outbox open for " in old.found


@pytest.mark.parametrize(
    "create",
    [
        "SELECT pg_create_logical_replication_slot('abandoned', 'pgoutput')",
        "SELECT pg_create_physical_replication_slot('abandoned', true)",
    ],
)
def test_inactive_slot_is_named(doctor: Connection, create: str) -> None:
    doctor.execute(create)
    check = database.check_long_transactions(doctor)
    doctor.execute("SELECT pg_drop_replication_slot('abandoned')")

    assert check.found == "inactive replication slot 'abandoned' retains WAL"
    assert "dead rows" not in str(check)


@pytest.mark.parametrize(
    ("slot", "expected"),
    [("", "(replica, replication) of role outbox is "), ("mine", "active replication slot 'mine'")],
)
def test_standby_with_an_old_snapshot_is_named(
    servers: tuple[PostgresServer, Path], doctor: Connection, slot: str, expected: str
) -> None:
    primary, folder = servers
    settings = _SETTINGS | {
        "primary_conninfo": f"{primary.url}?application_name=replica",
        "primary_slot_name": slot,
        "hot_standby_feedback": "on",
        "wal_receiver_status_interval": "1",
    }
    doctor.execute("SELECT pg_create_physical_replication_slot('mine')")
    try:
        with PostgresServer(folder, settings=settings) as standby, psycopg.connect(standby.url) as reader:
            reader.isolation_level = psycopg.IsolationLevel.REPEATABLE_READ
            reader.execute("SELECT 1")
            run_many_transactions(doctor)

            assert wait_until(lambda: expected in database.check_long_transactions(doctor).found, 30)
    finally:
        wait_until(lambda: not doctor.execute("SELECT FROM pg_stat_replication").rowcount, 30)
        doctor.execute("SELECT pg_drop_replication_slot('mine')")
