"""Upgrading from database format 5, or rolling back to 0.4.0, neither loses nor duplicates events."""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import psycopg
import pytest

from outbox_mail import emit
from outbox_mail.embedded import PostgresServer
from outbox_mail.operations.migrate import migrate
from tests.support.deployment import Deployment
from tests.support.event_receiver import Receiver
from tests.support.fixtures.events import EventPipeline

RUN = ("tests.support.plugin_launcher", "relay.alone")
ARCHIVE = """
import sys, psycopg
from outbox_mail.events.retention import apply_event_retention
from outbox_mail.outbox.signals import Signals
with psycopg.connect(sys.argv[1], autocommit=True) as connection:
    apply_event_retention(connection, Signals(), sent_days=0, failed_days=0, batch_size=10, archive=True)
"""


@pytest.fixture
def empty_url(postgres: PostgresServer) -> Iterator[str]:
    postgres.create_database("event_upgrade")
    yield postgres.get_database_url("event_upgrade")
    with psycopg.connect(postgres.url, autocommit=True) as connection:
        connection.execute("DROP DATABASE event_upgrade WITH (FORCE)")


def test_sent_pending_and_unrouted_events_survive_the_upgrade(
    deployment: Deployment, format_5_release: Path, empty_url: str, tmp_path: Path
) -> None:
    environment = deployment.environment | {"OUTBOX_MAIL_DATABASE_URL": empty_url}
    new = Deployment(deployment.root, tmp_path, environment, empty_url, deployment.sink)
    with Receiver() as receiver, psycopg.connect(empty_url, autocommit=True) as connection, ExitStack() as cleanup:
        pipeline = EventPipeline(new, receiver, tmp_path)
        pipeline.write_destinations(erp={}, bus={})
        (tmp_path / "old").mkdir()
        old_environment = new.environment | {"PYTHONPATH": str(format_5_release)}
        old = Deployment(format_5_release, tmp_path / "old", old_environment, empty_url, deployment.sink)
        cleanup.callback(old.end)
        cleanup.callback(new.end)
        command = [sys.executable, "-c", "from outbox_mail.cli.main import run; run()", "migrate"]
        subprocess.run(command, cwd=old.root, env=old.environment, check=True, capture_output=True)
        connection.execute(
            "INSERT INTO outbox_event_holds (scope, value, reason, held_by) VALUES ('provider', 'bus', 'test', 'ayse')"
        )
        old.start(*RUN)
        pipeline.emit(entities=3)
        old.wait_until(lambda: pipeline.all_accepted("erp"))

        assert migrate(empty_url)[0].id == "0008"
        pipeline.emit(entities=3)
        old.wait_until(lambda: pipeline.all_accepted("erp"))
        old.end()
        pipeline.emit(entities=3)

        pipeline.write_destinations(erp={}, bus={}, crm={})
        file = tmp_path / "destinations.toml"
        file.write_text(file.read_text().replace("events =", "backfill = true\nevents ="))
        connection.execute("DELETE FROM outbox_event_holds")
        new.start(*RUN)

        new.wait_until(lambda: pipeline.all_accepted("erp", "bus", "crm"))
        for name in ("erp", "bus", "crm"):
            assert receiver.list_sequences(name) == {f"order/{n}": [1, 2, 3] for n in (1, 2, 3)}
            assert len(receiver.requests[name]) == 9


@pytest.mark.release
def test_0_4_0_delivers_and_archives_events_that_use_the_newer_options(
    deployment: Deployment, format_13_release: Path, connection: psycopg.Connection[Any], tmp_path: Path
) -> None:
    with Receiver() as receiver, ExitStack() as cleanup:
        pipeline = EventPipeline(deployment, receiver, tmp_path)
        pipeline.write_destinations(erp={})
        (tmp_path / "old").mkdir()
        environment = deployment.environment | {"PYTHONPATH": str(format_13_release)}
        old = Deployment(format_13_release, tmp_path / "old", environment, deployment.database_url, deployment.sink)
        cleanup.callback(old.end)
        pipeline.emit(entities=2)
        emit(connection, "order.changed", {}, entity=("order", 1), requires=[("order", 2)], replaces=["order.placed"])

        old.start(*RUN)
        old.wait_until(lambda: pipeline.all_accepted("erp"))
        old.end()
        subprocess.run([sys.executable, "-c", ARCHIVE, old.database_url], cwd=old.root, env=environment, check=True)

        assert receiver.list_sequences("erp") == {"order/1": [1, 2], "order/2": [1]}
        assert connection.execute("SELECT FROM outbox_event_deliveries_archive").rowcount == 3
