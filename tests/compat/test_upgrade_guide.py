"""The upgrade from 0.4.0 is a migration and a deploy: the old processes need not be stopped first."""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path
from typing import Any

import psycopg

from outbox_mail import enqueue_many
from outbox_mail.operations.migrate import migrate
from outbox_mail.operations.schema.role_script import build_roles_sql
from outbox_mail.testing.deployment import Deployment
from tests.integration.events.conftest import EventPipeline
from tests.integration.events.receiver import Receiver
from tests.integration.tasks.downgrades import downgrade
from tests.support.logins import build_role_url

RUN = ("tests.integration.events.plugin_launcher", "relay.alone")
EMAILS = [{"to": "ada@example.com", "template": "HELLO", "parameters": {"name": "Ada"}}] * 10


def test_0_4_0_keeps_delivering_after_the_migration(
    deployment: Deployment, format_13_release: Path, connection: psycopg.Connection[Any], tmp_path: Path
) -> None:
    url = deployment.database_url
    downgrade(url, "0015")
    with Receiver() as receiver, ExitStack() as cleanup:
        pipeline = EventPipeline(deployment, receiver, tmp_path)
        pipeline.write_destinations(erp={})
        (tmp_path / "old").mkdir()
        environment = deployment.environment | {"PYTHONPATH": str(format_13_release)}
        old = Deployment(format_13_release, tmp_path / "old", environment, url, deployment.sink)
        cleanup.callback(old.end)

        def deliver(total: int) -> None:
            enqueue_many(connection, EMAILS)
            pipeline.emit(entities=10)
            old.wait_until(old.all_sent(total))
            old.wait_until(lambda: pipeline.all_accepted("erp"))

        old.start(*RUN, OUTBOX_MAIL_DATABASE_URL=build_role_url("run", url))
        deliver(10)
        assert [migration.id for migration in migrate(url)][:2] == ["0016", "0017"]
        deliver(20)
        connection.execute(build_roles_sql().encode())
        deliver(30)

        assert len(deployment.sink.accepted) == 30
        assert len(receiver.requests["erp"]) == 30
