"""The audit log records actors and reasons, outlives the messages and contains no recipient data."""

from collections.abc import Callable
from datetime import timedelta
from types import SimpleNamespace
from typing import Any
from uuid import UUID

import psycopg
import pytest

from outbox_mail.errors import RefusedError, UsageError
from outbox_mail.mail.outbox import MAIL
from outbox_mail.operations.audit_log import REDACTED_VALUE, list_audit_entries, redact_filter
from outbox_mail.operations.filters import MessageFilter
from outbox_mail.operations.holds.listing import redact_hold_target
from outbox_mail.operations.holds.pause_resume import HoldScope, change_hold, pause, resume
from outbox_mail.operations.messages import actions
from outbox_mail.operations.messages.actions import (
    CANCEL,
    REQUEUE,
    apply_action,
    apply_bulk_action,
    count_eligible_messages,
    find_eligible_messages,
    group_eligible_messages,
)
from outbox_mail.operations.privacy import erasure
from outbox_mail.outbox.records import AttemptFailure
from tests.support.circuits import open_circuit, pass_probe

Connection = psycopg.Connection[Any]
Make = Callable[..., UUID]
WHO: dict[str, Any] = {"by": "ayse", "reason": "the template is fixed"}


@pytest.mark.quick
def test_audit_entry_outlives_message(connection: Connection, make_message: Make) -> None:
    cancelled, other = make_message(), make_message()
    apply_action(connection, CANCEL, cancelled, by="ayse", reason="order withdrawn")
    apply_action(connection, CANCEL, other, by="fatma", reason="r")
    connection.execute("DELETE FROM email_messages")

    [entry] = list_audit_entries(connection, message=cancelled).entries

    assert entry.action == "cancel"
    assert entry.done_by == "ayse"
    assert entry.reason == "order withdrawn"
    assert entry.messages == 1


def test_rejected_action_is_not_logged(connection: Connection, make_message: Make) -> None:
    with pytest.raises(RefusedError):
        apply_action(connection, CANCEL, make_message("SENT"), **WHO)

    assert list_audit_entries(connection).entries == []


def test_bulk_action_logs_one_entry_with_filter(connection: Connection, make_message: Make) -> None:
    failed = [make_message("FAILED", template="T", to="ayse@example.com", entity=("customer", "7")) for _ in range(3)]
    wanted = MessageFilter(
        kind="T", recipient="ayse@example.com", entity=("customer", "7"), created_since=timedelta(hours=1)
    )
    found = find_eligible_messages(connection, REQUEUE, wanted, limit=9)
    apply_action(connection, REQUEUE, failed[1], **WHO)

    apply_bulk_action(connection, REQUEUE, found, **WHO, criteria=wanted)

    entry = list_audit_entries(connection).entries[0]
    assert entry.messages == 2
    assert entry.message_ids == [failed[0], failed[2]]
    assert entry.unfinished is False
    assert entry.about["template"] == "T"
    assert entry.about["created_since"].startswith("20")
    assert "ayse@example.com" not in str(entry.about)
    assert "7" not in entry.about["entity"]


@pytest.mark.parametrize(
    ("tag", "told"), [("api:shop", "api:shop"), ("ayse@x", REDACTED_VALUE), ("customer-7", REDACTED_VALUE)]
)
def test_potentially_personal_tag_is_redacted(tag: str, told: str) -> None:
    assert redact_filter(MessageFilter(tag=tag)) == {"tag": told}
    target = redact_hold_target(MAIL, HoldScope.TAG, tag)
    assert target.pop("checksum", 0) < 2**16
    assert target == {"scope": "tag", "value": told}


def test_interrupted_action_logs_progress(connection: Connection, make_message: Make) -> None:
    failed = [make_message("FAILED") for _ in range(4)]

    assert apply_bulk_action(connection, REQUEUE, failed, **WHO, on_progress=lambda gone, _: gone < 2) == failed[:2]
    with pytest.raises(ZeroDivisionError):
        apply_bulk_action(connection, REQUEUE, failed[2:], **WHO, on_progress=lambda *_: 1 / 0)

    assert [entry.message_ids for entry in list_audit_entries(connection).entries] == [failed[2:3], failed[:2]]


def test_crashed_action_leaves_audit_entry(connection: Connection, database_url: str, make_message: Make) -> None:
    failed = [make_message("FAILED") for _ in range(3)]
    dying = psycopg.connect(database_url, autocommit=True)

    with pytest.raises(psycopg.OperationalError):
        apply_bulk_action(dying, REQUEUE, failed, **WHO, on_progress=lambda *_: dying.close())

    [entry] = list_audit_entries(connection).entries
    assert entry.unfinished is True
    assert entry.message_ids == failed


def test_bulk_action_respects_rate_and_reports_progress(
    connection: Connection, make_message: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    failed = [make_message("FAILED") for _ in range(3)]
    sleeps: list[float] = []
    monkeypatch.setattr(actions, "time", SimpleNamespace(monotonic=lambda: sum(sleeps), sleep=sleeps.append))
    told: list[tuple[int, int]] = []
    seconds_by_requeued: dict[int, float] = {}

    def record_progress(processed: int, total: int) -> None:
        told.append((processed, total))
        requeued = connection.execute("SELECT FROM email_messages WHERE status = 'PENDING'").rowcount
        seconds_by_requeued.setdefault(requeued, sum(sleeps))

    apply_bulk_action(connection, REQUEUE, failed, **WHO, rate=2, on_progress=record_progress)

    assert seconds_by_requeued == pytest.approx({1: 0, 2: 0.5, 3: 1})
    assert told[-1] == (3, 3)
    assert len(told) > 3
    with pytest.raises(UsageError, match="rate"):
        apply_bulk_action(connection, REQUEUE, failed, **WHO, rate=0)


def test_bulk_action_can_be_previewed(connection: Connection, make_message: Make) -> None:
    first = make_message("FAILED", template="T")
    others = [
        make_message("FAILED", template="T"),
        make_message("FAILED", template="T", code="smtp_552"),
        make_message("SENT", template="T"),
    ]

    assert count_eligible_messages(connection, REQUEUE, MessageFilter(kind="T")) == 3
    found = group_eligible_messages(connection, REQUEUE, [first, *others])
    assert [(one.kind, one.error_code, one.messages, one.example) for one in found] == [
        ("T", "smtp_550", 2, first),
        ("T", "smtp_552", 1, others[1]),
    ]


def test_audit_log_filters_and_paginates(connection: Connection, make_message: Make) -> None:
    for by in ("ayse", "fatma", "ayse"):
        apply_action(connection, CANCEL, make_message(), by=by, reason="r")
    apply_action(connection, REQUEUE, make_message("FAILED"), **WHO)

    assert [entry.action for entry in list_audit_entries(connection, by="ayse").entries] == [
        "requeue",
        "cancel",
        "cancel",
    ]
    assert len(list_audit_entries(connection, action="cancel", since=timedelta(hours=1)).entries) == 3
    assert list_audit_entries(connection, since=timedelta(0)).entries == []
    page = list_audit_entries(connection, limit=3)
    assert len(page.entries) == 3
    assert len(list_audit_entries(connection, limit=3, after=page.next).entries) == 1
    with pytest.raises(UsageError, match="after"):
        list_audit_entries(connection, after="x")


def test_erasure_entry_omits_erased_person(connection: Connection, make_message: Make) -> None:
    sent = make_message("SENT", to="mehmet@example.com")
    wanted = MessageFilter(recipient="mehmet@example.com")

    erasure.erase_messages(
        connection, erasure.find_messages_to_erase(connection, wanted), by="ayse", reason="request 12", criteria=wanted
    )

    [entry] = list_audit_entries(connection).entries
    assert entry.action == "erase"
    assert entry.done_by == "ayse"
    assert entry.reason == "request 12"
    assert entry.message_ids == [sent]
    assert entry.about == {"recipient": "(not kept)"}


def test_pauses_and_circuits_log_start_and_end(connection: Connection, database_url: str) -> None:
    pause(connection, HoldScope.TEMPLATE, "T", by="ayse", reason="wrong price", until=timedelta(hours=2))
    change_hold(connection, HoldScope.TEMPLATE, "T", by="fatma", reason="wrong name, too")
    resume(connection, HoldScope.TEMPLATE, "T", by="fatma", reason="fixed")
    resume_without_actor(connection)
    refusal = AttemptFailure("operator", "smtp_535", "no access for ayse@example.com", "smtp")
    open_circuit(connection, MAIL, "smtp", refusal)
    connection.execute("UPDATE outbox_holds SET probe_at = now()")
    pass_probe(database_url, MAIL, "smtp")

    found = list(reversed(list_audit_entries(connection).entries))

    assert [(entry.action, entry.done_by, entry.reason) for entry in found] == [
        ("pause", "ayse", "wrong price"),
        ("change", "fatma", "wrong name, too"),
        ("resume", "fatma", "fixed"),
        ("pause", "ayse", "r"),
        ("resume", "unknown", ""),
        ("hold", "outbox-mail", "smtp_535"),
        ("lift", "outbox-mail", "the provider responded"),
    ]
    assert found[0].about["value"] == "T"
    assert found[0].about["until"] == found[1].about["until"]
    assert "example.com" not in str(found)


def resume_without_actor(connection: Connection) -> None:
    """Resume without an actor, as code written before the audit log does."""
    pause(connection, HoldScope.ORDERING_KEY, "ayse@example.com", by="ayse", reason="r")
    resume(connection, HoldScope.ORDERING_KEY, "ayse@example.com")
