"""Events work before the optional migrations, whose options work as soon as they have run, without a restart."""

from __future__ import annotations

import json
from typing import Any

import psycopg
import pytest

from outbox_mail import Priority, emit, emit_many, get_event_statuses
from outbox_mail.events.destinations.config import read_destinations
from outbox_mail.events.fan_out import route_events
from outbox_mail.events.outbox import EVENTS
from outbox_mail.events.router import ROUTING_STATE_SQL
from outbox_mail.events.routes import register_routes
from outbox_mail.operations.doctor.database import check_migrations
from outbox_mail.operations.doctor.finding import Severity
from outbox_mail.operations.migrate import migrate
from outbox_mail.operations.privacy.personal_data import erase_personal_data
from outbox_mail.operations.schema.role_script import build_roles_sql
from outbox_mail.outbox.holds.parking import release_unblocked_messages
from outbox_mail.outbox.relay_queries import take_due_rows
from tests.support.commands import InProcessRunner
from tests.support.downgrades import downgrade
from tests.support.event_worker import Connection, Worker, reject_order, worker
from tests.support.logins import build_role_url

__all__ = ["worker"]


def read_states(connection: Connection, entity: tuple[str, str]) -> list[str]:
    return [status.state for status in get_event_statuses(connection, entities=[entity])]


def use_released_features(worker: Worker, producer: Connection, relay: Connection) -> None:
    configs = read_destinations(worker.file, {}).configs
    register_routes(relay, configs)
    customer = emit(producer, "order.opened", {}, entity=("customer", 7))
    order = emit(producer, "order.placed", {}, entity=("order", 1), after=[("customer", 7)])
    route_events(relay, configs)
    with relay.transaction():
        take_due_rows(relay, EVENTS, dict.fromkeys(Priority, 10), limit=10, provider=None)
    assert read_states(producer, ("order", "1")) == ["blocked"]
    [status] = get_event_statuses(producer, ids=[order])
    assert [wait.event_id for wait in status.waiting_for] == [customer]
    assert worker.run("status").code == 0
    assert "customer:7" in worker.run("show", str(order)).out
    assert worker.deliver(order) is None

    worker.deliver(customer, "C-7")
    release_unblocked_messages(relay, EVENTS, keys=10)
    assert worker.deliver(order).related_remote_ids == {("customer", "7"): "C-7"}
    worker.replay("--entity", "order:1")
    assert worker.deliver(order) is not None

    rejected = reject_order(worker, 2)
    assert read_states(producer, ("order", "2")) == ["failed"]
    assert json.loads(worker.run("show", rejected, "--json").out)["deliveries"][0]["error_code"] == "http_422"
    assert relay.execute(f"SELECT {ROUTING_STATE_SQL}".encode()).fetchone() != (None,), "the relay has work left"
    assert "erp" in worker.run("status").out
    worker.apply_retention(archive=True)
    assert worker.connection.execute("SELECT FROM outbox_event_deliveries_archive").rowcount == 2


@pytest.mark.parametrize("revision", ["0015", "0016"])
def test_open_connections_use_the_options_after_the_migration(worker: Worker, revision: str) -> None:
    url = worker.database_url
    options: dict[str, Any] = {"autocommit": True, "prepare_threshold": 0}
    with (
        psycopg.connect(build_role_url("producer", url), **options) as producer,
        psycopg.connect(build_role_url("relay", url), **options) as relay,
    ):
        downgrade(url, revision)
        worker.connection.execute(build_roles_sql().encode())
        use_released_features(worker, producer, relay)

        migrate(url)
        worker.connection.execute(build_roles_sql().encode())
        emit(producer, "order.moved", {}, entity=("customer", 7))
        correction = emit(
            producer, "order.changed", {}, entity=("order", 2), requires=[("customer", 7)], replaces=["order.placed"]
        )
        route_events(relay, read_destinations(worker.file, {}).configs)

        assert worker.deliver(correction).related_remote_ids == {("customer", "7"): "C-7"}
        assert sorted(read_states(producer, ("order", "2"))) == ["replaced", "sent"]
    worker.apply_retention(archive=True)
    assert worker.connection.execute("SELECT FROM outbox_event_deliveries_archive").rowcount == 4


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

    assert "you cannot use emit(retries=...)" in check_migrations(connection).found
    assert migrate(database_url)[0].id == "0019"


def test_address_is_erased_before_the_migration(worker: Worker) -> None:
    downgrade(worker.database_url, "0016")
    worker.deliver(worker.emit(entity=("customer", "ada@example.com")))

    erase_personal_data(worker.connection, "ada@example.com", [], by="ayse", reason="request")

    assert "ada@" not in str(worker.connection.execute("SELECT * FROM outbox_events").fetchall())


def test_doctor_and_check_name_only_the_unavailable_options(connection: Connection, database_url: str) -> None:
    downgrade(database_url, "0016")

    result = check_migrations(connection)
    check = InProcessRunner(OUTBOX_MAIL_DATABASE_URL=database_url)("migrate", "--check")

    assert (result.level, check.code) == (Severity.WARNING, 1)
    for text in (result.found, check.out):
        assert "Delivery works, but you cannot use emit(requires=..., replaces=...) or" in text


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
