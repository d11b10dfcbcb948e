"""A resend leaves nothing behind for a bulk requeue, and reports suppressed recipients before it queues a copy."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any
from uuid import UUID

import psycopg
import pytest

from outbox_mail import unsubscribe
from outbox_mail.operations.audit_log import list_audit_entries
from outbox_mail.operations.feedback.suppressions import SuppressionKind, add_suppressions
from tests.support.commands import InProcessRunner
from tests.support.fixtures.console import Browser
from tests.support.logins import build_role_url
from tests.support.sample_emails import insert_sent, list_pending

Connection = psycopg.Connection[Any]


@pytest.fixture
def run(database_url: str, root: Path) -> InProcessRunner:
    return InProcessRunner(
        OUTBOX_MAIL_DATABASE_URL=build_role_url("console", database_url),
        OUTBOX_MAIL_TEMPLATES=f"{root}/examples/shop/templates",
        USER="ayse",
    )


def insert_failed(connection: Connection, code: str) -> UUID:
    id_ = insert_sent(connection)
    connection.execute(
        "UPDATE email_messages SET status = 'FAILED', sent_at = NULL, failed_at = now(), error_code = %s WHERE id = %s",
        [code, id_],
    )
    return id_


def suppress(connection: Connection, address: str, kind: SuppressionKind = SuppressionKind.HARD_BOUNCE) -> None:
    add_suppressions(connection, [address], kind=kind, by="ayse", reason=None)


def resend(console: Browser, id_: UUID, **fields: str) -> Any:
    return console.submit("/", f"/messages/{id_}/resend", **{"reason": "ticket 7", "idempotency_key": "a"} | fields)


@pytest.mark.parametrize("code", ["smtp_550", "cancelled"])
def test_bulk_requeue_leaves_out_an_email_that_was_resent_to_a_corrected_address(
    connection: Connection, run: InProcessRunner, code: str
) -> None:
    original, other = insert_failed(connection, code), insert_failed(connection, code)

    resent = run("resend", str(original), "--to", "ada@example.com", "--reason", "ticket 7")
    requeued = run("requeue", "--error-code", code, "--reason", "fixed", "--yes")

    assert resent.code == 0
    assert "The original was discarded" in resent.out
    assert requeued.out == "1 message requeued.\n"
    assert [row[0] for row in list_pending(connection) if row[1] != ["ada@example.com"]] == [other]


@pytest.mark.quick
def test_console_discards_the_original_once(connection: Connection, browse: Callable[..., Browser]) -> None:
    original, console = insert_failed(connection, "smtp_550"), browse()

    first, repeated = (resend(console, original, to="ada@example.com") for _ in range(2))
    another = resend(console, original, to="ada@example.org")

    assert ["The original was discarded" in page.text for page in (first, repeated, another)] == [True, False, False]
    assert "already queued" in repeated.text
    assert another.status_code == 409
    assert len(list_pending(connection)) == 1
    assert [entry.action for entry in list_audit_entries(connection).entries].count("discard") == 1
    assert "Requeue: 0 messages" in console.get("/act?status=FAILED").text


def test_replaced_original_is_requeued_only_alone_and_after_confirmation(
    connection: Connection, run: InProcessRunner
) -> None:
    original, first, second = (str(insert_failed(connection, "smtp_550")) for _ in range(3))
    run("discard", first, second, "--reason", "reviewed")
    resends = [run("resend", original, "--to", "ada@example.com", "--reason", "typo") for _ in range(2)]

    def list_requeued() -> set[str]:
        return {str(id_) for id_, to, *_ in list_pending(connection) if to != ["ada@example.com"]}

    assert [result.code for result in resends] == [0, 1]
    assert run("requeue", original, first, "--reason", "fixed", "--yes").code == 1
    assert json.loads(run("requeue", "--error-code", "discarded", "--dry-run", "--json").out)["found"] == 1
    assert run("requeue", "--error-code", "discarded", "--reason", "fixed", "--yes").code == 0
    assert run("requeue", original, "--reason", "fixed").code == 2
    assert list_requeued() == {first, second}
    assert run("requeue", original, "--reason", "fixed", "--yes").code == 0
    assert list_requeued() == {original, first, second}


def test_console_requeues_a_replaced_original_only_from_a_page_that_said_so(
    connection: Connection, browse: Callable[..., Browser]
) -> None:
    original, console = insert_failed(connection, "smtp_550"), browse()
    resend(console, original, to="ada@example.com")
    requeue = {"action": "requeue", "reason": "fixed"}

    assert console.submit("/", "/selection", **requeue, **{f"id:{original}": "on"}).status_code == 409
    assert console.submit("/", f"/messages/{original}", **requeue).status_code == 409
    assert len(list_pending(connection)) == 1
    assert console.submit("/", f"/messages/{original}", **requeue, knows_replacement="yes").status_code == 200
    assert len(list_pending(connection)) == 2


def test_console_refuses_a_resend_to_a_suppressed_address(
    connection: Connection, browse: Callable[..., Browser]
) -> None:
    sent, failed, console = insert_sent(connection), insert_failed(connection, "smtp_550"), browse()
    suppress(connection, "ada@exmaple.com")
    suppress(connection, "ada@example.org")

    assert "ada@exmaple.com (hard bounce)" in console.get(f"/messages/{sent}").text
    for page in (resend(console, sent), resend(console, failed, to="Ada <ADA@example.org>")):
        assert page.status_code == 409
        assert "on the suppression list" in page.text
    assert list_pending(connection) == []
    assert "Requeue: 1 message" in console.get("/act?status=FAILED").text
    assert resend(console, sent, to="ada@example.com").status_code == 200


def test_complaint_stops_only_the_resend_of_optional_email(connection: Connection, run: InProcessRunner) -> None:
    options = [
        {},
        {"category": "news"},
        {"priority": "bulk"},
        {"headers": {"list-unsubscribe": "<mailto:a@b.example>"}},
    ]
    ids = [insert_sent(connection, **each) for each in options]
    suppress(connection, "ada@exmaple.com", SuppressionKind.COMPLAINT)

    assert [run("resend", str(id_), "--reason", "ticket 7").code for id_ in ids] == [0, 1, 1, 1]


def test_resend_to_someone_who_has_unsubscribed_is_refused(connection: Connection, run: InProcessRunner) -> None:
    left, other = (insert_sent(connection, category="news", account=name) for name in ("gym", "dentist"))
    unsubscribe(connection, "ada@exmaple.com", "news", account="gym")

    refused = run("resend", str(left), "--reason", "ticket 7")

    assert refused.code == 1
    assert "ada@exmaple.com has unsubscribed from news" in refused.err
    assert run("resend", str(other), "--reason", "ticket 7").code == 0
    assert connection.execute("SELECT category FROM email_messages WHERE status = 'PENDING'").fetchall() == [("news",)]


def test_command_names_suppressed_recipients(connection: Connection, run: InProcessRunner) -> None:
    alone, with_copy = insert_sent(connection), insert_sent(connection, cc="grace@example.com")
    suppress(connection, "ada@exmaple.com")

    refused, partial = (run("resend", str(id_), "--reason", "ticket 7") for id_ in (alone, with_copy))

    assert refused.code == 1
    assert refused.out == ""
    assert "ada@exmaple.com (hard bounce)" in refused.err
    assert partial.code == 0
    assert "ada@exmaple.com (hard bounce)" in partial.err
    assert len(list_pending(connection)) == 1


@pytest.mark.parametrize("to", ["ada@exmaple.com", "Grace <GRACE@example.com>", "linus@example.com"])
def test_email_without_a_template_can_go_to_one_of_its_recipients(
    connection: Connection, run: InProcessRunner, to: str
) -> None:
    id_ = insert_sent(connection, subject="Hi", text="Hello", cc="G <grace@example.com>", bcc="linus@example.com")

    resent = run("resend", str(id_), "--to", to, "--reason", "ticket 7")

    assert resent.code == 0, resent.err
    [(_, *recipients)] = list_pending(connection)
    assert recipients == [[to], [], []]


@pytest.mark.parametrize(
    "change",
    [
        """parameters = parameters || '{"$secrets": {"text": null}}'""",
        "status = 'FAILED', sent_at = NULL, failed_at = now(), error_code = 'smtp_550'",
    ],
)
def test_naming_a_recipient_allows_no_more_than_a_plain_resend(
    connection: Connection, run: InProcessRunner, change: str
) -> None:
    id_ = insert_sent(connection, subject="Hi", text="Hello")
    connection.execute(f"UPDATE email_messages SET {change}")

    refused = run("resend", str(id_), "--to", "ada@exmaple.com", "--reason", "ticket 7")

    assert refused.code == 1
    assert "another address" not in refused.err
    assert not list_pending(connection)
