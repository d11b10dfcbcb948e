"""Tables in a pipe."""

from typing import Any

import psycopg

from outbox_mail.mail.templates.names import PLAIN
from tests.support.commands import InProcessRunner
from tests.support.emails import insert_email
from tests.support.stored_emails import CJK, LONG_ADDRESS
from tests.support.world_names import WORLD_NAMES

Connection = psycopg.Connection[Any]


def test_piped_list_is_complete(run: InProcessRunner, connection: Connection, emails: dict[str, str]) -> None:
    insert_email(connection, to=[f"{CJK} <taro@example.com>"])

    piped = run("list", COLUMNS="80").out

    assert piped.count("\n") == 2 + len(emails) + 1
    assert "…" not in piped
    for value in (f"{CJK} <taro@example.com>", LONG_ADDRESS, "SENT (bounced)", "template_not_found", "created (UTC)"):
        assert value in piped


def test_piped_list_keeps_its_columns(run: InProcessRunner, connection: Connection) -> None:
    insert_email(
        connection, "FAILED", template=PLAIN, parameters={"subject": "Hi", "text": "Hi"}, error_code="cancelled"
    )

    header, _, row = run("list").out.splitlines()

    assert header.split() == ["id", "status", "template", "to", "created", "(UTC)", "when", "failed", "error"]
    assert "FAILED (cancelled)" in row
    assert row.endswith("  cancelled")


def test_list_prints_names_unchanged(run: InProcessRunner, connection: Connection) -> None:
    for name in WORLD_NAMES.values():
        insert_email(connection, to=[f"{name} <customer@example.com>"])

    output = run("list").out

    assert [script for script, name in WORLD_NAMES.items() if name not in output] == []
