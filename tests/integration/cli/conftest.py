"""Fixtures for running the CLI against a freshly migrated database, and the data that the system tests share."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from tests.integration.cli.stored_emails import CJK, LONG_ADDRESS
from tests.support.commands import InProcessRunner
from tests.support.emails import Connection, insert_email


@pytest.fixture
def run(database_url: str) -> InProcessRunner:
    """Run the CLI as the user ayse, for example ``run("list", "--json")``."""
    return InProcessRunner(OUTBOX_MAIL_DATABASE_URL=database_url, USER="ayse")


@pytest.fixture
def empty_project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run the test in an empty folder."""
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def emails(connection: Connection) -> dict[str, str]:
    """The ids of emails with awkward text, by the state that a narrow list shows."""
    ids = {
        "SENT": insert_email(connection, "SENT", to=["Ayşe Yılmaz <ayse@example.com>"], template="ORDER_CONFIRMED"),
        "BOUNCED": insert_email(connection, "SENT", to=[LONG_ADDRESS, "ada@example.com"]),
        "COMPLAINED": insert_email(connection, "SENT", to=["山田太郎山田太郎山田太郎@例え.jp"], template=CJK[:20]),
        "FAILED": insert_email(connection, "FAILED", to=["🎉" * 20], error_code="template_not_found", attempt_count=1),
        "WAITING": insert_email(connection, to=["a\x1b[2J\r\n\t\u202e@example.com"]),
    }
    for state, kind, recipient in (("BOUNCED", "hard_bounce", LONG_ADDRESS), ("COMPLAINED", "complaint", "")):
        connection.execute(
            """INSERT INTO email_feedback (provider, event_key, message_id, recipient, kind)
                VALUES ('ses', %s, %s, %s, %s)""",
            [kind, ids[state], recipient, kind],
        )
    return {state: str(id_) for state, id_ in ids.items()}


@pytest.fixture
def templates(tmp_path: Path) -> Path:
    """A folder with the HELLO template, whose HTML includes a name."""
    folder = tmp_path / "templates/HELLO"
    folder.mkdir(parents=True)
    (folder / "subject.txt").write_text("Hello {{ name }}")
    (folder / "body.html").write_text("<p>{{ name }}, {{ 1.5 | decimal }}</p>")
    (tmp_path / "templates/PLAIN").mkdir()
    (tmp_path / "templates/PLAIN/subject.txt").write_text("Plain")
    (tmp_path / "templates/PLAIN/body.txt").write_text("only text")
    return tmp_path / "templates"


@pytest.fixture
def write(tmp_path: Path) -> Callable[[str, dict[str, str]], None]:
    """Write a template's files."""

    def write_template(name: str, files: dict[str, str]) -> None:
        for file, text in files.items():
            path = tmp_path / name / file
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text)

    return write_template
