"""Cancellation works across upgrades, and the current version runs on the schemas of earlier releases."""

import subprocess
import sys
from email.message import EmailMessage
from pathlib import Path
from typing import Any
from uuid import UUID

import psycopg
import pytest

from outbox_mail import cancel, enqueue, enqueue_message
from outbox_mail.operations.migrate import migrate
from tests.support.commands import InProcessRunner
from tests.support.deployment import Deployment
from tests.support.downgrades import downgrade
from tests.support.emails import read_statuses
from tests.support.empty_database import empty_url
from tests.support.releases import open_shell

__all__ = ["empty_url"]

Connection = psycopg.Connection[Any]

CREATE_TABLES = """
import sys, sqlalchemy
from outbox_mail.events.tables import metadata as events
from outbox_mail.mail.tables import metadata as mail
engine = sqlalchemy.create_engine(sys.argv[1].replace("postgresql:", "postgresql+psycopg:"))
mail.create_all(engine)
events.create_all(engine)
"""


def enqueue_each_kind(connection: Connection) -> list[UUID]:
    message = EmailMessage()
    message["From"], message["To"], message["Subject"] = "shop@example.com", "ada@example.com", "Hello"
    message.set_content("Hello")
    return [
        enqueue(connection, to="ada@example.com", template="HELLO", parameters={"name": "Ada"}),
        enqueue(connection, to="ada@example.com", template="FIXED"),
        enqueue(connection, to="ada@example.com", subject="Hello", text="Hello"),
        enqueue_message(connection, message),
    ]


@pytest.mark.release
def test_0_4_0_does_not_send_a_cancelled_email_that_its_operator_requeues(
    deployment: Deployment, format_13_release: Path, connection: Connection, hello: Path
) -> None:
    (hello / "FIXED").mkdir()
    (hello / "FIXED/subject.txt").write_text("No parameters")
    (hello / "FIXED/body.txt").write_text("No parameters")
    kept, cancelled = enqueue_each_kind(connection), enqueue_each_kind(connection)
    for id_ in cancelled:
        cancel(connection, id=id_)
    environment = deployment.environment | {"PYTHONPATH": str(format_13_release)}
    old = type(deployment)(format_13_release, deployment.folder, environment, deployment.database_url, deployment.sink)

    with open_shell(format_13_release, environment) as shell:
        shell.run(f"requeue {' '.join(map(str, cancelled))} --reason mistake")
    assert set(read_statuses(connection).values()) == {"PENDING"}
    try:
        old.start_relay()
        old.start_worker()
        old.wait_until(lambda: old.count_by_status().keys() <= {"SENT", "FAILED"})
    finally:
        old.end()

    assert read_statuses(connection) == dict.fromkeys(kept, "SENT") | dict.fromkeys(cancelled, "parameter_gone")
    assert len(deployment.sink.accepted) == len(kept)


def test_services_are_healthy_before_the_migration(deployment: Deployment, connection: Connection) -> None:
    outbox_mail = InProcessRunner(OUTBOX_MAIL_DATABASE_URL=deployment.database_url)
    downgrade(deployment.database_url, "0021")
    enqueue(connection, to="ada@example.com", template="HELLO", parameters={"name": "Ada"})

    deployment.start_relay()
    deployment.start_worker()

    deployment.wait_until(deployment.all_sent(1))
    deployment.wait_until(lambda: outbox_mail("health", "relay", "worker").code == 0)
    assert outbox_mail("status").code == 0


def test_0_5_0_adopts_tables_from_the_current_metadata(root: Path, format_15_release: Path, empty_url: str) -> None:
    subprocess.run([sys.executable, "-c", CREATE_TABLES, empty_url], cwd=root, check=True)

    with open_shell(format_15_release, {"OUTBOX_MAIL_DATABASE_URL": empty_url}) as shell:
        shell.run("migrate")
        id_ = shell.call("enqueue", to="ada@example.com", template="HELLO")
        assert shell.call("cancel", "none", id=id_) == [id_]

    assert migrate(empty_url) == []
    with psycopg.connect(empty_url) as connection:
        assert connection.execute("SELECT FROM outbox_cancel_emails(idempotency_key => 'k')").fetchall() == []


def test_0_7_0_cancels_emails_before_and_after_the_migration(format_19_release: Path, empty_url: str) -> None:
    with (
        open_shell(format_19_release, {"OUTBOX_MAIL_DATABASE_URL": empty_url, "USER": "ayse"}) as shell,
        psycopg.connect(empty_url, autocommit=True) as connection,
    ):
        shell.run("migrate")
        connection.execute(shell.run("migrate --roles").encode())
        email = {"to": "ada@example.com", "template": "HELLO"}
        before, after, original = (shell.call("enqueue", **email) for _ in range(3))
        connection.execute("UPDATE email_messages SET status = 'SENT', sent_at = now() WHERE id = %s", [original])
        shell.run(f"resend {original} --reason lost")
        [(copy,)] = connection.execute(
            "SELECT id::text FROM email_messages WHERE id <> ALL (%s::uuid[])", [[before, after, original]]
        )
        assert shell.call("cancel", "outbox_producer", id=before) == [before]

        assert migrate(empty_url)[0].id == "0022"

        assert shell.call("cancel", "outbox_producer", id=after) == [after]
        assert shell.call("cancel", "outbox_producer", id=original) == [copy]


@pytest.mark.parametrize(
    ("release", "first_revision"),
    [
        ("format_13_release", "0016"),
        ("format_15_release", "0018"),
        ("format_17_release", "0020"),
        ("format_19_release", "0022"),
        ("format_20_release", "0023"),
    ],
)
def test_tables_from_the_metadata_of_a_release_are_upgraded(
    request: pytest.FixtureRequest, empty_url: str, release: str, first_revision: str
) -> None:
    subprocess.run([sys.executable, "-c", CREATE_TABLES, empty_url], cwd=request.getfixturevalue(release), check=True)

    assert migrate(empty_url)[0].id == first_revision

    with psycopg.connect(empty_url) as connection:
        id_ = enqueue(connection, to="ada@example.com", template="HELLO")
        assert cancel(connection, id=id_).cancelled == [id_]
