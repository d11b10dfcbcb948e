"""The examples in "Cancel email and show what happened"."""

from __future__ import annotations

import re
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import psycopg
import pytest
from sqlalchemy import create_engine
from sqlalchemy.orm import Session

from outbox_mail import enqueue
from outbox_mail.errors import ErrorClass, FailureScope, ProviderError
from tests.handles import driver_url
from tests.support.emails import insert_email, read_statuses
from tests.support.event_worker import worker
from tests.support.guides import GUIDES

__all__ = ["worker"]

EXAMPLES = dict(
    re.findall(r"<!-- tested: (\w+) -->\n```python\n(.*?)```", (GUIDES / "cancel-and-check.md").read_text(), re.DOTALL)
)
NEXT_WEEK = datetime.now(UTC) + timedelta(days=7)
REJECTION = ProviderError("http_422", "unknown SKU", error_class=ErrorClass.PERMANENT, reach=FailureScope.ONE)


@pytest.fixture
def session(database_url):
    engine = create_engine(driver_url(database_url, "psycopg"))
    with Session(engine) as session:
        yield session
    engine.dispose()


@pytest.mark.parametrize(
    ("status", "result", "output"),
    [("PENDING", "cancelled_by_application", ""), ("SENT", "SENT", "The reminder may already have been sent.\n")],
)
def test_cancel_example(session, connection, capsys, status, result, output):
    id_ = insert_email(connection, status, template="REMINDER", entity_type="appointment", entity_id="7")

    exec(EXAMPLES["cancel"], {"session": session, "appointment": SimpleNamespace(id=7)})

    assert read_statuses(connection) == {id_: result}
    assert capsys.readouterr().out == output


def test_move_example_leaves_one_reminder(session, connection):
    names = {"session": session, "appointment": SimpleNamespace(id=7, email="ayse@example.com")}

    for new_time in (NEXT_WEEK, NEXT_WEEK + timedelta(hours=5)):
        exec(EXAMPLES["move"], names | {"new_time": new_time})

    pending = connection.execute("SELECT send_at FROM email_messages WHERE status = 'PENDING'").fetchall()
    assert pending == [(NEXT_WEEK + timedelta(hours=5) - timedelta(days=1),)]


def test_digest_example_leaves_one_digest(connection):
    counts = iter([1, 2, 3])
    names = {"count_unread_comments": lambda *_: next(counts)}
    exec(EXAMPLES["digest"], names)

    for _ in range(3):
        names["postpone_digest"](connection, SimpleNamespace(id=7, email="ayse@example.com"))

    pending = connection.execute("SELECT parameters FROM email_messages WHERE status = 'PENDING'").fetchall()
    assert pending == [({"comments": 3},)]


def test_digest_example_cannot_send_two_at_repeatable_read(database_url, connection):
    names = {"count_unread_comments": lambda *_: 1}
    exec(EXAMPLES["digest"], names)
    user = SimpleNamespace(id=7, email="ayse@example.com")

    with psycopg.connect(database_url) as slower:
        slower.isolation_level = psycopg.IsolationLevel.REPEATABLE_READ
        slower.execute("SELECT")
        names["postpone_digest"](connection, user)

        with pytest.raises(psycopg.errors.SerializationFailure):
            names["postpone_digest"](slower, user)


def test_emails_example(session, connection, capsys):
    insert_email(connection, "SENT", entity_type="invitation", entity_id="1")
    enqueue(connection, to="can@example.com", template="INVITATION", entity=("invitation", 2), send_at=NEXT_WEEK)

    exec(EXAMPLES["emails"], {"session": session, "invitations": [SimpleNamespace(id=1), SimpleNamespace(id=2)]})

    assert capsys.readouterr().out == "('invitation', 1) sent\n('invitation', 2) scheduled\n"


@pytest.mark.parametrize(
    ("responses", "output"),
    [([], "erp: waiting\n"), (["S-1"], "erp: synced as S-1\n"), ([REJECTION], "erp: rejected: unknown SKU\n")],
)
def test_events_example(session, worker, capsys, responses, output):
    event = worker.emit(entity=("order", 42))
    for response in responses:
        worker.deliver(event, response)

    exec(EXAMPLES["events"], {"session": session})

    assert capsys.readouterr().out == output


def test_events_example_explains_a_blocked_event(session, worker, capsys):
    worker.deliver(worker.emit(entity=("order", 42)), REJECTION)
    worker.emit(entity=("order", 42))

    exec(EXAMPLES["events"], {"session": session})

    assert capsys.readouterr().out == "erp: blocked by an earlier event: unknown SKU\n"
