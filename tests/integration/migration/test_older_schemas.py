"""Producers work on an older schema, and commands ask for the migration."""

from typing import Any

import psycopg
import pytest

from outbox_mail import emit, emit_many, enqueue, enqueue_many, get_email_statuses, get_event_statuses
from outbox_mail.errors import IdempotencyKeyError
from outbox_mail.events.destinations.config import read_destinations
from outbox_mail.events.fan_out import route_events
from outbox_mail.operations.doctor.database import check_migrations
from outbox_mail.operations.doctor.finding import Severity
from outbox_mail.operations.migrate import migrate
from outbox_mail.operations.schema.role_script import build_roles_sql
from tests.support.commands import InProcessRunner
from tests.support.downgrades import downgrade
from tests.support.event_worker import Connection, Worker, worker
from tests.support.logins import build_role_url

__all__ = ["worker"]


@pytest.mark.parametrize("revision", ["0015", "0017", "0020"])
def test_producer_works_before_and_after_the_migration(worker: Worker, revision: str) -> None:
    url = worker.database_url
    email: Any = {"to": "ada@example.com", "template": "HELLO", "idempotency_key": "a"}
    event: Any = {"type": "order.paid", "data": {}, "entity": ("order", 2), "idempotency_key": "a"}
    customer = emit(worker.connection, "order.opened", {}, entity=("customer", 7))
    order = emit(worker.connection, "order.placed", {}, entity=("order", 1), after=[("customer", 7)])
    route_events(worker.connection, read_destinations(worker.file, {}).configs)
    channels: Any = [(enqueue_many, get_email_statuses, email), (emit_many, get_event_statuses, event)]
    with psycopg.connect(build_role_url("producer", url), autocommit=True, prepare_threshold=0) as producer:
        downgrade(url, revision)
        worker.connection.execute(build_roles_sql().encode())

        for write, read, message in channels:
            [id_] = write(producer, [message])
            assert write(producer, [message]) == [id_]
            assert write(producer, [message, message | {"idempotency_key": "b"}])[0] == id_
            assert [(each.state, each.account) for each in read(producer, ids=[id_])] == [("waiting", None)]
        with pytest.raises(IdempotencyKeyError):
            enqueue(producer, **email | {"template": "OTHER"})
        [status] = get_event_statuses(producer, ids=[order])
        assert [wait.event_id for wait in status.waiting_for] == [customer]

        migrate(url)
        worker.connection.execute(build_roles_sql().encode())

        for write, read, message in channels:
            ids = write(producer, [message | {"idempotency_key": "c", "account": "acme"}])
            assert [each.account for each in read(producer, ids=ids)] == ["acme"]
            with pytest.raises(IdempotencyKeyError, match="different account"):
                write(producer, [message | {"idempotency_key": "c"}])


def test_commands_ask_for_the_migration(database_url: str) -> None:
    run = InProcessRunner(OUTBOX_MAIL_DATABASE_URL=database_url, USER="ayse")
    downgrade(database_url)

    for command in ("status", "list", "events list", "suppressions list", "pause tag news --reason late"):
        result = run(*command.split())
        assert result.code == 1, command
        assert "Run outbox-mail migrate" in result.err, command

    assert run("migrate").code == 0
    assert run("list").code == 0


@pytest.mark.parametrize("count", [2, 250])
def test_batch_is_emitted_before_the_migration(connection: Connection, database_url: str, count: int) -> None:
    downgrade(database_url, "0016")
    event: Any = {
        "type": "order.placed",
        "data": {},
        "entity": ("order", 1),
        "requires": [],
        "replaces": [],
        "retries": [],
    }

    with connection.transaction():
        emit_many(connection, [event] * count)

    assert connection.execute("SELECT FROM outbox_events").rowcount == count


@pytest.mark.parametrize("options", [{"requires": [("customer", 7)]}, {"replaces": ["order.placed"]}])
def test_option_asks_for_the_migration(connection: Connection, database_url: str, options: Any) -> None:
    downgrade(database_url, "0016")

    with pytest.raises(psycopg.errors.UndefinedColumn, match="run outbox-mail migrate"):
        emit(connection, "order.changed", {}, entity=("order", 1), **options)


@pytest.mark.parametrize("count", [1, 2, 250])
def test_retries_asks_for_the_migration(connection: Connection, database_url: str, count: int) -> None:
    downgrade(database_url, "0017")
    event: Any = {"type": "order.changed", "data": {}, "entity": ("order", 1), "retries": ["order.paid"]}

    with pytest.raises(psycopg.errors.UndefinedColumn, match="run outbox-mail migrate"), connection.transaction():
        emit_many(connection, [event] * count)


def test_retries_column_is_added_without_a_version_table(connection: Connection, database_url: str) -> None:
    downgrade(database_url, "0018")
    connection.execute("DROP TABLE outbox_alembic_version")

    assert "not applied: 0019" in check_migrations(connection).found
    assert migrate(database_url)[0].id == "0019"


def test_doctor_and_check_ask_for_the_migration(connection: Connection, database_url: str) -> None:
    downgrade(database_url, "0016")

    result = check_migrations(connection)
    check = InProcessRunner(OUTBOX_MAIL_DATABASE_URL=database_url)("migrate", "--check")

    assert (result.level, check.code) == (Severity.PROBLEM, 1)
    for text in (result.advice, check.out):
        assert "Run outbox-mail migrate" in text
    assert "Delivery works" not in check.out


@pytest.mark.parametrize("table", ["outbox_events", "outbox_event_deliveries", "outbox_event_deliveries_archive"])
def test_migration_recreates_a_dropped_table(connection: Connection, database_url: str, table: str) -> None:
    downgrade(database_url, "0016")
    connection.execute(f"DROP TABLE {table} CASCADE".encode())

    migrate(database_url)

    assert check_migrations(connection).level is Severity.OK


def test_stored_options_survive_when_the_migration_runs_again(connection: Connection, database_url: str) -> None:
    emit(connection, "order.changed", {}, entity=("order", 1), replaces=["order.placed"])
    connection.execute("DROP FUNCTION outbox_cancel_emails")

    assert [revision.id for revision in migrate(database_url)][:4] == ["0016", "0017", "0018", "0019"]

    assert connection.execute("SELECT replaced_types FROM outbox_events").fetchall() == [(["order.placed"],)]
    assert connection.execute("SELECT FROM pg_class WHERE relname LIKE '%_ahead'").rowcount == 0
