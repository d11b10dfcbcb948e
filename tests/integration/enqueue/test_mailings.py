"""Every way to enqueue email without a template marks a mailing."""

import asyncio
from contextvars import Context
from email.message import EmailMessage

import psycopg
import pytest

from outbox_mail import aenqueue, aenqueue_many, aenqueue_message, enqueue, enqueue_many, enqueue_message
from outbox_mail.outbox.write.rows import MIN_COPY_ROWS
from tests.support.logins import build_role_url
from tests.support.stopped_clock import StoppedClock

PLAIN = {"to": "ada@example.com", "subject": "News", "text": "Hello"}
MESSAGE = EmailMessage()
MESSAGE["To"] = "ada@example.com"
MARKS_SQL = "SELECT is_mailing IS TRUE FROM email_messages ORDER BY id"


@pytest.fixture
def producer_url(database_url, monkeypatch):
    StoppedClock(monkeypatch, "outbox_mail.mail.mailings")
    return build_role_url("producer", database_url)


@pytest.mark.parametrize(
    ("send", "count"),
    [
        pytest.param(lambda handle, count: [enqueue(handle, **PLAIN) for _ in range(count)], 21, id="enqueue"),
        pytest.param(lambda handle, count: [enqueue_message(handle, MESSAGE) for _ in range(count)], 21, id="message"),
        pytest.param(lambda handle, count: enqueue_many(handle, [PLAIN] * count), 21, id="many"),
        pytest.param(lambda handle, count: enqueue_many(handle, [PLAIN] * count), 21 + MIN_COPY_ROWS, id="copy"),
    ],
)
def test_emails_after_the_twentieth_are_a_mailing(connection, producer_url, send, count):
    with psycopg.connect(producer_url) as producer:
        Context().run(send, producer, count)

    assert connection.execute(MARKS_SQL).fetchall() == [(False,)] * 20 + [(True,)] * (count - 20)


def test_async_calls_of_one_task_count_together(connection, producer_url):
    async def send():
        async with await psycopg.AsyncConnection.connect(producer_url) as producer:
            await aenqueue_many(producer, [PLAIN] * 21)
            await aenqueue(producer, **PLAIN)
            await aenqueue_message(producer, MESSAGE)

    Context().run(asyncio.run, send())

    assert connection.execute(MARKS_SQL).fetchall() == [(False,)] * 20 + [(True,)] * 3
