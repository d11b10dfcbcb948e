"""An email without a template that a worker of 0.2.0 rejected can be sent after the upgrade."""

from contextlib import ExitStack
from pathlib import Path
from typing import Any

import psycopg
import pytest

from outbox_mail import enqueue
from outbox_mail.mail.templates.names import PLAIN
from tests.support.commands import InProcessRunner
from tests.support.deployment import Deployment
from tests.support.emails import insert_email

Connection = psycopg.Connection[Any]
TO = "ayse@example.com"
JINJA = "Günaydın {{ 7 * 7 }} {% broken {# &"


@pytest.fixture(autouse=True)
def _without_templates(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path_factory.mktemp("empty"))
    monkeypatch.delenv("OUTBOX_MAIL_TEMPLATES", raising=False)


@pytest.mark.release
def test_email_that_an_old_worker_rejected_is_sent_by_a_service_without_templates(
    deployment: Deployment, connection: Connection, database_url: str, format_5_release: Path
) -> None:
    environment = deployment.environment | {"PYTHONPATH": str(format_5_release)}
    old = Deployment(format_5_release, Path.cwd(), environment, database_url, deployment.sink)
    enqueue(connection, to=TO, subject="Hi", text=JINJA)
    enqueue(connection, to=TO, template="HELLO", parameters={"name": "Ada"})
    with ExitStack() as cleanup:
        cleanup.callback(old.end)
        old.start("relay.alone")
        old.wait_until(lambda: old.count_by_status() == {"SENT": 1, "FAILED": 1})
    InProcessRunner(OUTBOX_MAIL_DATABASE_URL=database_url, USER="ayse")(
        "requeue", "--template", PLAIN, "--reason", "upgraded", "--yes"
    )
    assert old.count_by_status() == {"SENT": 1, "PENDING": 1}
    enqueue(connection, to=TO, template="HELLO", parameters={"name": "Ada"})
    malformed = [{"subject": "a\nBcc: b@example.com", "text": ""}, {"subject": "a"}, {"subject": "a", "html": 1}]
    for parameters in malformed:
        insert_email(connection, to=[TO], template=PLAIN, parameters=parameters)

    del deployment.environment["OUTBOX_MAIL_TEMPLATES"]
    deployment.start("relay.standalone")

    expected = [("SENT", None)] * 2 + [("PENDING", "template_unreadable")] + [("FAILED", "invalid_content")] * 3
    sql = "SELECT status, error_code FROM email_messages ORDER BY created_at"
    deployment.wait_until(lambda: deployment.query(sql) == expected)
