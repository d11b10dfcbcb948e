"""Requeue, cancel and discard, and the actor and reason that they record."""

from collections.abc import Callable
from typing import Any
from uuid import UUID, uuid4

import psycopg
import pytest

from outbox_mail.errors import NotFoundError, RefusedError, UsageError
from outbox_mail.mail.outbox import MAIL
from outbox_mail.operations.filters import MessageFilter
from outbox_mail.operations.messages.actions import (
    CANCEL,
    DISCARD,
    REQUEUE,
    MessageAction,
    apply_action,
    apply_bulk_action,
    find_eligible_messages,
)
from outbox_mail.operations.messages.canary import apply_with_canary
from outbox_mail.operations.messages.queries import fetch_message
from outbox_mail.outbox.status import Status

pytestmark = pytest.mark.quick

Connection = psycopg.Connection[Any]
Make = Callable[..., UUID]


def test_requeue_records_actor(connection: Connection, make_message: Make) -> None:
    id_ = make_message("FAILED")

    apply_action(connection, REQUEUE, id_, by="ayse", reason="mailbox is back")

    row = fetch_message(connection, id_)
    assert row["status"] == "PENDING"
    assert row["attempt_count"] == 0
    assert row["published_at"] is None
    assert row["error_message"] == "requeued by ayse: mailbox is back"


def test_cancel_records_actor_and_reason(connection: Connection, make_message: Make) -> None:
    id_ = make_message()

    apply_action(connection, CANCEL, id_, by="ayse", reason="order withdrawn")

    row = fetch_message(connection, id_)
    assert row["status"] == "FAILED"
    assert row["error_code"] == "cancelled"
    assert row["error_message"] == "cancelled by ayse: order withdrawn"


def test_discarded_message_keeps_error_and_can_be_requeued(connection: Connection, make_message: Make) -> None:
    id_ = make_message("FAILED")

    apply_action(connection, DISCARD, id_, by="ayse", reason="a test address")

    row = fetch_message(connection, id_)
    assert row["status"] == "FAILED"
    assert row["error_code"] == "discarded"
    assert row["error_message"] == "discarded by ayse: a test address (was smtp_550: no such user)"
    with pytest.raises(RefusedError, match="FAILED discarded"):
        apply_action(connection, DISCARD, id_, by="ayse", reason="again")
    apply_action(connection, REQUEUE, id_, by="ayse", reason="after all")
    assert fetch_message(connection, id_)["status"] == "PENDING"


@pytest.mark.parametrize("status", list(Status))
@pytest.mark.parametrize("action", [REQUEUE, CANCEL, DISCARD], ids=lambda action: action.name)
def test_action_applies_only_to_eligible_status(
    connection: Connection, make_message: Make, action: MessageAction, status: Status
) -> None:
    id_ = make_message(str(status))
    before = fetch_message(connection, id_)
    if status is action.status:
        apply_action(connection, action, id_, by="ayse", reason="r")
        assert fetch_message(connection, id_) != before
        return

    with pytest.raises(RefusedError, match=status.value):
        apply_action(connection, action, id_, by="ayse", reason="r")
    if (action, status) == (CANCEL, Status.SENDING):
        before |= {"error_code": "cancelling", "error_message": "cancelled by ayse: r"}
    assert fetch_message(connection, id_) == before


def test_unknown_id_raises_not_found(connection: Connection) -> None:
    with pytest.raises(NotFoundError):
        apply_action(connection, REQUEUE, uuid4(), by="ayse", reason="r")


@pytest.mark.parametrize(
    ("by", "reason"), [("", "r"), ("  ", "r"), ("a", ""), ("a", " \n"), ("a\0", "r"), ("a", "x" * 500)]
)
def test_actor_and_reason_are_required(connection: Connection, make_message: Make, by: str, reason: str) -> None:
    id_ = make_message("FAILED")
    with pytest.raises(UsageError):
        apply_action(connection, REQUEUE, id_, by=by, reason=reason)
    assert fetch_message(connection, id_)["status"] == "FAILED"


def test_filter_selects_oldest_up_to_limit(connection: Connection, make_message: Make) -> None:
    failed = [make_message("FAILED", template="T") for _ in range(4)]
    make_message("FAILED", template="OTHER")
    make_message("SENT", template="T")

    assert find_eligible_messages(connection, REQUEUE, MessageFilter(kind="T"), limit=3) == failed[:3]
    with pytest.raises(UsageError, match="status"):
        find_eligible_messages(connection, REQUEUE, MessageFilter(status=Status.SENT), limit=3)


def test_message_is_not_discarded_twice(connection: Connection, make_message: Make) -> None:
    first, second = make_message("FAILED"), make_message("FAILED")
    apply_action(connection, DISCARD, first, by="ayse", reason="r")

    assert find_eligible_messages(connection, DISCARD, MessageFilter(kind="ORDER"), limit=10) == [second]


def test_concurrently_changed_message_is_skipped(connection: Connection, make_message: Make) -> None:
    failed, sent = make_message("FAILED"), make_message("SENT")

    assert apply_bulk_action(connection, REQUEUE, [sent, failed], by="ayse", reason="r") == [failed]
    assert fetch_message(connection, sent)["status"] == "SENT"


def test_interrupted_trial_requeues_only_first_message(connection: Connection, make_message: Make) -> None:
    failed = [make_message("FAILED") for _ in range(3)]

    with pytest.raises(RefusedError, match="you stopped"):
        apply_with_canary(connection, REQUEUE, failed, by="ayse", reason="r", outbox=MAIL, on_progress=lambda *_: False)

    assert [fetch_message(connection, id_)["status"] for id_ in failed] == ["PENDING", "FAILED", "FAILED"]
