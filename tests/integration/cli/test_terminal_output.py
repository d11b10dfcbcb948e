"""Tables in a pipe."""

from __future__ import annotations

from typing import Any

import psycopg

from tests.integration.cli.stored_emails import CJK, LONG_ADDRESS
from tests.support.commands import InProcessRunner
from tests.support.emails import insert_email

Connection = psycopg.Connection[Any]


def test_piped_list_is_complete(run: InProcessRunner, connection: Connection, emails: dict[str, str]) -> None:
    insert_email(connection, to=[f"{CJK} <taro@example.com>"])

    piped = run("list", COLUMNS="80").out

    assert piped.count("\n") == 2 + len(emails) + 1
    assert "…" not in piped
    for value in (f"{CJK} <taro@example.com>", LONG_ADDRESS, "SENT (bounced)", "template_not_found", "created (UTC)"):
        assert value in piped
