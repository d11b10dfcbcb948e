"""Enqueueing warns when an email waits behind a less urgent one with the same ordering key."""

import psycopg
import pytest

from outbox_mail import Priority, enqueue, enqueue_many
from outbox_mail.outbox.write.caller_warnings import collect_warnings
from tests.support.emails import insert_email
from tests.support.logins import build_role_url

EMAIL = {"to": "ada@example.com", "template": "T", "ordering_key": "user:7"}


@pytest.mark.parametrize("idempotency_key", [None, "code-1"])
def test_producer_is_warned(connection, database_url, idempotency_key):
    enqueue(connection, **EMAIL, priority="bulk")

    with (
        psycopg.connect(build_role_url("producer", database_url)) as producer,
        pytest.warns(UserWarning, match="login:7") as got,
    ):
        enqueue(producer, **EMAIL, priority="high", idempotency_key=idempotency_key)

    assert [warning.filename for warning in got] == [__file__]


def test_only_an_unfinished_less_urgent_email_of_the_same_key_counts(connection):
    insert_email(connection, "SENT", ordering_key="user:7", priority=int(Priority.BULK))
    enqueue(connection, **EMAIL | {"ordering_key": "user:8"}, priority="bulk")

    with collect_warnings() as warnings:
        enqueue(connection, **EMAIL, priority="high")
        enqueue_many(connection, [EMAIL | {"priority": name} for name in ("high", "normal", "bulk")])

    assert warnings == []


def test_batch_warns_once_about_its_own_emails(connection):
    with collect_warnings() as warnings:
        enqueue_many(connection, [EMAIL | {"priority": name} for name in ("bulk", "normal", "high")])

    assert len(warnings) == 1


def test_scheduled_email_is_not_warned_about_a_backlog(connection):
    later = connection.execute("SELECT now() + interval '1 day'").fetchone()[0]
    enqueue(connection, **EMAIL, priority="bulk")

    with collect_warnings() as warnings:
        enqueue(connection, **EMAIL, priority="high", send_at=later)

    assert warnings == []
