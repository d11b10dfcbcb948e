"""Operators pause, find and inspect the messages of one account, in the CLI and the console."""

from __future__ import annotations

from collections.abc import Callable
from uuid import UUID, uuid4

import pytest

from outbox_mail.errors import RefusedError, UsageError
from outbox_mail.events.outbox import EVENTS
from outbox_mail.mail.outbox import MAIL
from outbox_mail.operations.filters import MessageFilter
from outbox_mail.operations.holds.pause_resume import list_holds, pause, resume
from outbox_mail.operations.messages.queries import list_messages
from outbox_mail.outbox.records import Outbox
from tests.support.commands import InProcessRunner
from tests.support.downgrades import downgrade
from tests.support.emails import Connection, insert_email
from tests.support.fixtures.console import Browser
from tests.support.logins import build_role_url

Browse = Callable[..., Browser]
both_channels = pytest.mark.parametrize("outbox", [MAIL, EVENTS], ids=["mail", "events"])


@pytest.fixture
def run(database_url: str) -> InProcessRunner:
    return InProcessRunner(OUTBOX_MAIL_DATABASE_URL=build_role_url("console", database_url), USER="ayse")


def insert_message(connection: Connection, outbox: Outbox, account: str) -> UUID:
    if outbox is MAIL:
        return insert_email(connection, account=account)
    id_ = uuid4()
    connection.execute(
        """INSERT INTO outbox_event_deliveries (id, event_id, destination, type, account)
            VALUES (%s, %s, 'erp', 'order.placed', %s)""",
        [id_, uuid4(), account],
    )
    return id_


def open_breaker(connection: Connection, outbox: Outbox, name: str) -> None:
    connection.execute(
        f"""INSERT INTO {outbox.holds} (scope, value, kind, reason, held_by, error_code, probe_at)
            VALUES ('provider', %s, 'breaker', 'ada@example.com', 'worker', 'login_refused', now() + '1h')""",
        [name],
    )


def read_states(connection: Connection, outbox: Outbox) -> dict[UUID, str]:
    return {row["id"]: row["state"] for row in list_messages(connection, MessageFilter(outbox=outbox)).messages}


@both_channels
def test_pause_holds_one_account(connection: Connection, run: InProcessRunner, browse: Browse, outbox: Outbox) -> None:
    acme, globex = (insert_message(connection, outbox, name) for name in ("acme", "globex"))
    group = ["events"] if outbox is EVENTS else []
    before = read_states(connection, outbox)

    assert "pause account acme" in run(*group, "pause", "account", "acme", "--reason", "unpaid").out
    assert read_states(connection, outbox) == before | {acme: "paused"}

    scope = "account_events" if group else "account"
    assert "This does not pause" in browse().submit("/holds", "/holds", scope=scope, value="globex", reason="x").text
    run(*group, "resume", "account", "acme")
    assert read_states(connection, outbox) == before | {globex: "paused"}

    browse().submit("/holds", "/holds/resume", channel=outbox.name, scope="account", value="globex", reason="x")
    assert read_states(connection, outbox) == before


def test_resuming_an_account_keeps_the_ids_of_other_holds(connection: Connection) -> None:
    for name in ("ses", "account/globex"):
        open_breaker(connection, MAIL, name)
    others = list_holds(connection)
    open_breaker(connection, MAIL, "account/acme")
    pause(connection, "account", "acme", by="ayse", reason="unpaid")

    resume(connection, "account", "acme", by="ayse", reason="paid")
    resume(connection, "provider", "account/acme", by="ayse", reason="fixed")

    assert list_holds(connection) == others


def test_pause_refuses_an_impossible_account(connection: Connection) -> None:
    with pytest.raises(UsageError, match="not a valid name"):
        pause(connection, "account", "ada@example.com", by="ayse", reason="unpaid")


def test_accounts_need_the_migration(connection: Connection, database_url: str) -> None:
    downgrade(database_url, "0020")

    with pytest.raises(RefusedError, match="outbox-mail migrate"):
        pause(connection, "account", "acme", by="ayse", reason="unpaid")
