"""The guide's catalogue and hook work wherever templates are used."""

import re
import shutil
from pathlib import Path
from typing import Any

import psycopg
import pytest
from starlette.testclient import TestClient

from outbox_mail import enqueue
from outbox_mail.console.app import create_app
from outbox_mail.console.auth import AccessPolicy
from outbox_mail.operations.messages.sent_content import reconstruct_content
from outbox_mail.outbox.signals import Signals
from outbox_mail.runtime.wiring import build_database
from outbox_mail.settings import load_settings
from outbox_mail.testing.waiting import wait_until
from tests.support.commands import InProcessRunner

HOOK = "shop_templates:configure"
SUBJECT = "Bestellung 7 ist unterwegs"
HTML = '<p lang="de">2 Pakete</p>\n<a href="https://shop.example.com/orders/7">#7</a>'


@pytest.fixture
def outbox_settings(root: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> dict[str, Any]:
    guide = (root / "docs/how-to/reuse-jinja-templates.md").read_text()
    for name, text in re.findall(r"^`(\S+)`\n\n```\w+\n(.*?)```", guide, re.DOTALL | re.MULTILINE):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    (tmp_path / "templates/SHIPPED/template.toml").write_text(
        'language = "en"\n[samples.default]\nnumber = 7\nparcels = 2'
    )
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    return {"templates": "templates", "template_hook": HOOK}


@pytest.mark.usefixtures("outbox_settings")
def test_push_check_and_preview(database_url: str) -> None:
    run = InProcessRunner(
        OUTBOX_MAIL_DATABASE_URL=database_url, OUTBOX_MAIL_TEMPLATES="database:", OUTBOX_MAIL_TEMPLATE_HOOK=HOOK
    )
    for command in ("push templates --by ayse --reason first", "check --strict"):
        done = run("templates", *command.split())
        assert done.code == 0, done
    assert "2 Pakete" in run("preview", "SHIPPED", "--locale", "de", "--text").out


def test_fixtures_console_and_sent_email(
    connection: psycopg.Connection[Any], database_url: str, outbox: Any, outbox_delivers: Any, outbox_settings: Any
) -> None:
    with connection.transaction():
        enqueue(connection, to="a@example.com", template="SHIPPED", parameters={"number": 7, "parcels": 2}, locale="de")
    assert outbox.mail().html == HTML
    assert [mail.header("Subject") for mail in outbox_delivers()] == [SUBJECT]
    wait_until(lambda: connection.execute("SELECT 1 FROM email_sent_templates").fetchone())
    [(id_, version)] = connection.execute("SELECT id, template_version FROM email_messages")

    settings = load_settings(database_url=database_url, **outbox_settings)
    database = build_database(settings, Signals(), process="console")
    try:
        app = create_app(settings, database, AccessPolicy(acting="ayse"))
        console = TestClient(app, base_url="http://127.0.0.1:8900", client=("127.0.0.1", 50000))
        assert SUBJECT in console.get("/templates/SHIPPED?locale=de").text
        shutil.rmtree("templates/_translations")
        assert SUBJECT in console.get(f"/templates/SHIPPED?locale=de&version={version}").text
    finally:
        database.close()
    sent = reconstruct_content(connection, id_, settings)
    assert sent.subject == SUBJECT
    assert sent.exact is False
