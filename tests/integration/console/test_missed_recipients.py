"""Partly sent emails and readable bounce reasons in the console and the CLI."""

import html
import re
from datetime import timedelta
from uuid import UUID

import pytest

from tests.support.commands import InProcessRunner
from tests.support.emails import Connection, insert_email
from tests.support.logins import build_role_url
from tests.support.sample_emails import report_feedback

CUSTOMER, ARCHIVE = "ada@example.com", "archive@shop.example"
REASON = "5.7.1 <script>Lovelace</script> [red]is blocked, see https://lists.example/query?ip=192.0.2.7"


@pytest.fixture
def command(database_url: str) -> InProcessRunner:
    return InProcessRunner(OUTBOX_MAIL_DATABASE_URL=build_role_url("console", database_url), USER="ayse")


def insert_partly_sent(connection: Connection, sent: timedelta = timedelta(0)) -> UUID:
    return insert_email(
        connection,
        "SENT",
        since=sent,
        created_at=timedelta(days=-9),
        to=[CUSTOMER],
        bcc=[ARCHIVE],
        provider="smtp",
        error_code="some_recipients_refused",
        outcomes={CUSTOMER: {"state": "refused", "code": "550", "text": REASON}, ARCHIVE: {"state": "accepted"}},
    )


def test_console_lists_and_explains_a_partly_sent_email(connection: Connection, browse) -> None:
    id_ = insert_partly_sent(connection)
    healthy = insert_email(connection, "SENT", provider="smtp")
    console = browse()

    failures = console.get("/failures").text
    [link] = re.findall(r'href="[^"]*?(messages\?[^"]*)">View messages', failures)
    page = console.get(f"/messages/{id_}").text

    assert "Nothing has failed" not in failures
    for path in (html.unescape(link), "messages?feedback=bounced", "messages?feedback=bounced&since=24h"):
        listed = console.get(f"/{path}").text
        assert str(id_) in listed
        assert str(healthy) not in listed
    assert f"not accepted for {CUSTOMER}" in page
    assert ">Refused</span>" in page
    assert "&lt;script&gt;Lovelace" in page
    assert "<script>Lovelace" not in page


def test_commands_list_and_explain_a_partly_sent_email(connection: Connection, command: InProcessRunner) -> None:
    id_ = insert_partly_sent(connection)
    insert_partly_sent(connection, sent=timedelta(days=-2))

    status = command("status").out
    shown = command("show", str(id_)).out

    assert "Bounced in 24 hours: 1." in status
    assert re.search(r"NOTE +smtp +2", status)
    assert f"not accepted for {CUSTOMER}" in shown
    assert REASON in shown


@pytest.mark.parametrize("filters", [(), ("--to", CUSTOMER), ("--to", "@example.com"), ("--template", "NOTE")])
def test_pages_merge_partly_sent_emails_with_bounces(
    connection: Connection, command: InProcessRunner, filters: tuple[str, ...]
) -> None:
    oldest = insert_partly_sent(connection, sent=timedelta(days=-3))
    older = insert_partly_sent(connection, sent=timedelta(days=-2))
    also_bounced = insert_partly_sent(connection, sent=timedelta(days=-1))
    report_feedback(connection, also_bounced, ARCHIVE, "soft_bounce")
    bounced = insert_email(connection, "SENT")
    report_feedback(connection, bounced, CUSTOMER, "soft_bounce")
    newest = insert_partly_sent(connection)

    ids: list[UUID] = []
    after: tuple[str, ...] = ()
    while True:
        page = command("list", "--feedback", "bounced", "--limit", "2", "--json", *filters, *after).json
        ids += [UUID(row["id"]) for row in page["messages"]]
        if not page["next"]:
            break
        after = ("--after", page["next"])

    if CUSTOMER in filters:
        # A search for a complete address is sorted by creation.
        assert ids == [bounced, newest, also_bounced, older, oldest]
    else:
        assert ids == [newest, bounced, also_bounced, older, oldest]
    assert command("list", "--feedback", "complained", "--json").json["messages"] == []


def test_readable_bounce_is_shown_as_text_and_erased_with_its_email(
    connection: Connection, command: InProcessRunner, browse, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("DEBUG")
    id_ = insert_email(connection, "SENT", to=[CUSTOMER], bcc=[ARCHIVE])
    report_feedback(connection, id_, ARCHIVE, "soft_bounce", text=f"{REASON}\x1b[2J")

    shown = command("show", str(id_)).out
    page = browse().get(f"/messages/{id_}").text

    assert REASON in shown
    assert "\x1b[2J" not in shown
    assert "&lt;script&gt;Lovelace" in page
    assert "<script>Lovelace" not in page
    assert "Lovelace" not in caplog.text
    assert command("person", CUSTOMER, "--erase", "--yes", "--owns", "all").code == 0
    assert connection.execute("SELECT detail FROM email_feedback").fetchall() == []
