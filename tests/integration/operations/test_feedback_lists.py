"""Bounces and complaints in message lists: their state, their filter and their count."""

import json
from datetime import UTC, datetime, timedelta
from typing import Any
from uuid import UUID

import psycopg
import pytest
from psycopg.sql import SQL

from outbox_mail.errors import UsageError
from outbox_mail.events.outbox import EVENTS
from outbox_mail.mail.feedback.model import FeedbackGroup
from outbox_mail.mail.search.indexer import update_search_index
from outbox_mail.operations.filters import MessageFilter
from outbox_mail.operations.messages import feedback_search, search
from outbox_mail.operations.messages.feedback_search import count_emails_by_feedback
from outbox_mail.operations.messages.queries import list_messages
from outbox_mail.outbox.status import Status
from tests.support.commands import InProcessRunner
from tests.support.emails import Connection, insert_email, insert_emails
from tests.support.logins import build_role_url
from tests.support.sample_emails import report_feedback

BOUNCED, COMPLAINED = FeedbackGroup.BOUNCED, FeedbackGroup.COMPLAINED
ADA, BOB = "ada@example.com", "bob@example.com"
LONG_AGO = timedelta(days=-9)


def insert_reported(connection: Connection, *reports: tuple[str, str], status: str = "SENT", **columns: Any) -> UUID:
    """Insert an email with ``(recipient, kind)`` reports that occurred in the given order."""
    id_ = insert_email(connection, status, to=[ADA, BOB], **columns)
    for number, (recipient, kind) in enumerate(reports):
        report_feedback(connection, id_, recipient, kind, occurred_at=datetime.now(UTC) - timedelta(minutes=9 - number))
    return id_


def list_ids(connection: Connection, limit: int = 50, **filters: Any) -> list[UUID]:
    """Return the ids on all pages."""
    ids, after = [], None
    while True:
        page = list_messages(connection, MessageFilter(**filters), limit=limit, after=after)
        ids += [row["id"] for row in page.messages]
        if not (after := page.next):
            return ids


def count(connection: Connection) -> list[str]:
    return [str(each) for each in count_emails_by_feedback(connection).values()]


@pytest.mark.parametrize(
    ("provider", "recipient", "state"),
    [("postmark", ADA, "sent"), ("postmark", BOB, "dropped"), ("ses", ADA, "dropped")],
)
def test_delivery_after_failover_overrides_the_first_providers_drop(
    connection: Connection, provider: str, recipient: str, state: str
) -> None:
    id_ = insert_reported(connection, (ADA, "dropped"))
    report_feedback(connection, id_, recipient, "delivered", provider=provider)

    assert [row["state"] for row in list_messages(connection).messages] == [state]
    assert list_ids(connection, feedback=BOUNCED) == ([id_] if state == "dropped" else [])


def test_state_filter_and_count_agree(connection: Connection) -> None:
    cases = [
        ("sent", [], []),
        ("sent", [], [(ADA, "deferred"), (ADA, "delivered")]),
        ("sent", [], [(ADA, "soft_bounce"), (ADA, "delivered")]),
        ("soft_bounced", [BOUNCED], [(ADA, "delivered"), (ADA, "soft_bounce")]),
        ("soft_bounced", [BOUNCED], [(ADA, "soft_bounce"), (BOB, "delivered")]),
        ("dropped", [BOUNCED], [(ADA, "dropped")]),
        ("bounced", [BOUNCED], [(ADA, "hard_bounce"), (BOB, "soft_bounce"), (BOB, "hard_bounce")]),
        ("bounced", [BOUNCED], [(ADA, "hard_bounce"), (BOB, "soft_bounce"), (BOB, "delivered")]),
        ("complained", [COMPLAINED], [(ADA, "delivered"), (ADA, "complaint")]),
        ("complained", [BOUNCED, COMPLAINED], [(ADA, "complaint"), (BOB, "hard_bounce")]),
    ]
    emails = {
        insert_reported(connection, *reports, entity_type="order", entity_id="1"): (state, groups)
        for state, groups, reports in cases
    }
    emails[insert_reported(connection, (ADA, "hard_bounce"), status="FAILED")] = ("failed", [])
    emails[out_of_office := insert_reported(connection)] = ("sent", [])
    report_feedback(connection, out_of_office, ADA, "soft_bounce", code="General")

    listed = {row["id"]: row["state"] for row in list_messages(connection).messages}

    assert listed == {id_: state for id_, (state, _) in emails.items()}
    for group in FeedbackGroup:
        expected = [id_ for id_, (_, groups) in reversed(emails.items()) if group in groups]
        for more in (
            {},
            {"recipient": BOB},
            {"recipient": "@example.com"},
            {"entity": ("order", "1")},
            {"kind": "NOTE"},
        ):
            assert list_ids(connection, limit=2, feedback=group, **more) == expected, (group, more)
        for more in ({"recipient": "cem@example.com"}, {"recipient": "@example.org"}, {"kind": "OTHER"}):
            assert list_ids(connection, feedback=group, **more) == []
    assert count(connection) == ["6", "2"]


def test_period_and_order_follow_the_report(connection: Connection) -> None:
    old_email = insert_reported(connection, created_at=LONG_AGO, since=LONG_AGO)
    old_report = insert_reported(connection, (ADA, "complaint"), created_at=LONG_AGO)
    connection.execute("UPDATE email_feedback SET received_at = now() - interval '2 days'")
    report_feedback(connection, old_email, ADA, "complaint")

    assert list_ids(connection, feedback=COMPLAINED) == [old_email, old_report]
    for more in ({}, {"recipient": ADA}):
        assert list_ids(connection, feedback=COMPLAINED, feedback_since=timedelta(days=1), **more) == [old_email]
    assert count(connection) == ["0", "1"]


def test_report_that_came_before_the_email_was_recorded_as_sent(connection: Connection) -> None:
    id_ = insert_email(connection, "SENDING")
    report_feedback(connection, None, ADA, "dropped", provider_message_id="early")
    report_feedback(connection, None, ADA, "hard_bounce", provider_message_id="of another system")
    connection.execute(
        "UPDATE email_messages SET status = 'SENT', locked_at = NULL, sent_at = now(), provider_message_id = '<early>'"
    )
    update_search_index(connection, wait=lambda _: False)

    assert list_ids(connection, feedback=BOUNCED) == list_ids(connection, feedback=BOUNCED, recipient=ADA) == [id_]
    assert count(connection) == ["1", "0"]


def test_emails_that_retention_removed_are_neither_listed_nor_counted(connection: Connection) -> None:
    kept, removed = (insert_reported(connection, (ADA, "hard_bounce")) for _ in range(2))
    connection.execute("DELETE FROM email_messages WHERE id = %s", [removed])

    assert list_ids(connection, feedback=BOUNCED) == [kept]
    assert count(connection) == ["1", "0"]


def test_bounded_search_continues_and_the_count_says_that_it_stopped(connection: Connection, monkeypatch) -> None:
    monkeypatch.setattr(search, "_SCAN_LIMIT", 8)
    monkeypatch.setattr(feedback_search, "_MAX_COUNTED_REPORTS", 4)
    ids = [insert_reported(connection, (ADA, "hard_bounce"), template=name) for name in "ABBBBAB"]
    criteria = MessageFilter(feedback=BOUNCED, kind="A")

    assert list_messages(connection, criteria).is_cut_short
    assert list_ids(connection, feedback=BOUNCED, kind="A") == [ids[5], ids[0]]
    assert count(connection) == ["4+", "0"]


@pytest.mark.parametrize("every", [2, 1000], ids=["common", "rare"])
def test_list_reads_few_rows(connection: Connection, monkeypatch, every: int) -> None:
    monkeypatch.setattr(search, "_SCAN_LIMIT", 400)
    insert_emails(connection, 5000, "SENT", provider_message_id=SQL("n::text"))
    connection.execute(
        """INSERT INTO email_feedback (provider, event_key, message_id, provider_message_id, recipient, kind)
            SELECT 'ses', id, id, provider_message_id, 'ada@example.com',
                CASE WHEN provider_message_id::int %% %s = 0 THEN 'hard_bounce' ELSE 'delivered' END
            FROM email_messages""",
        [every],
    )
    connection.execute("ANALYZE email_messages, email_feedback")
    rows_read = "SELECT sum(seq_tup_read + coalesce(idx_tup_fetch, 0)) FROM pg_stat_xact_user_tables"

    with connection.transaction(force_rollback=True):
        [(before,)] = connection.execute(rows_read)
        assert len(list_messages(connection, MessageFilter(feedback=BOUNCED)).messages) == min(50, 5000 // every)
        assert not list_messages(connection, MessageFilter(feedback=COMPLAINED)).messages
        [(after,)] = connection.execute(rows_read)
    assert 0 < after - before < 1000


@pytest.mark.parametrize("other", [{"status": Status.FAILED}, {"failed_since": timedelta(1)}, {"outbox": EVENTS}])
def test_filter_does_not_apply_to_failed_emails_or_events(other: dict[str, Any]) -> None:
    with pytest.raises(UsageError, match="only to emails that are not FAILED"):
        MessageFilter(feedback=BOUNCED, **other)


def test_role_without_access_to_feedback_gets_no_empty_list_or_zero(connection: Connection, database_url: str) -> None:
    insert_reported(connection, (ADA, "hard_bounce"))
    url = build_role_url("support", database_url)
    connection.execute("REVOKE ALL ON email_feedback FROM outbox_support")
    try:
        with psycopg.connect(url, autocommit=True) as support:
            for read in (list_messages, count_emails_by_feedback):
                with pytest.raises(psycopg.errors.InsufficientPrivilege):
                    read(support)
    finally:
        connection.execute("GRANT SELECT ON email_feedback TO outbox_support")


def test_commands_mark_filter_and_count_a_bounce(connection: Connection, database_url: str) -> None:
    bounced, sent = insert_reported(connection, (ADA, "hard_bounce")), insert_reported(connection)
    command = InProcessRunner(OUTBOX_MAIL_DATABASE_URL=build_role_url("support", database_url))

    lines = {line.split()[0]: line for line in command("list").out.splitlines() if line.strip()}
    [row] = json.loads(command("list", "--feedback", "bounced", "--json").out)["messages"]

    assert "bounced" in lines[str(bounced)]
    assert "bounced" not in lines[str(sent)]
    assert row["id"] == str(bounced)
    assert row["status"] == "SENT"
    assert row["state"] == "bounced"
    assert command("list", "--feedback", "bounced", "--status", "failed").code == 2
    assert "Bounced in 24 hours: 1." in command("status").out
    assert json.loads(command("status", "--json").out)["recent_feedback"] == {
        "bounced": {"emails": 1, "is_exact": True},
        "complained": {"emails": 0, "is_exact": True},
    }
