"""An application learns that an email waits for a scheduled email with the same ordering key."""

import asyncio
import threading
from datetime import UTC, datetime, timedelta
from email.message import EmailMessage

import psycopg
import pytest
import sqlalchemy as sa

from outbox_mail import aenqueue, aenqueue_many, cancel, enqueue, enqueue_many, enqueue_message, get_email_statuses
from outbox_mail.outbox.write.caller_warnings import collect_warnings
from outbox_mail.outbox.write.drivers import locate_schema_on
from outbox_mail.testing.waiting import wait_until
from tests.support.emails import insert_email
from tests.support.handles import ASYNC_HANDLES, HANDLES, sqlalchemy_session
from tests.support.logins import build_role_url

pytestmark = pytest.mark.filterwarnings("error:ordering_key")

DAY = timedelta(days=1)
SEND_AT = datetime(2099, 3, 4, 5, 6, 7, tzinfo=UTC)
WAITS = r"ordering_key: .* until 2099-03-04 05:06:07 UTC"
NOTICE = {"to": "ada@example.com", "template": "MOVED", "ordering_key": "appointment:17"}
REMINDER = {**NOTICE, "template": "REMINDER", "send_at": SEND_AT}


@pytest.fixture
def producer_url(database_url):
    return build_role_url("producer", database_url)


@pytest.fixture
def producer(producer_url):
    with psycopg.connect(producer_url, autocommit=True) as connection:
        yield connection


def read_blocked_until(handle, ids):
    times = {status.id: status.blocked_until for status in get_email_statuses(handle, ids=ids)}
    return [times[id_] for id_ in ids]


@pytest.mark.quick
def test_notice_behind_a_reminder_warns_and_its_status_names_the_time(producer):
    reminder = enqueue(producer, **REMINDER)

    with pytest.warns(UserWarning, match=WAITS) as caught:
        notice = enqueue(producer, **NOTICE)

    [warning] = caught
    assert str(notice) in str(warning.message)
    assert warning.filename == __file__
    assert read_blocked_until(producer, [reminder, notice]) == [None, SEND_AT]

    cancel(producer, id=reminder)
    assert read_blocked_until(producer, [notice]) == [None]


@pytest.mark.parametrize("key", [None, "moved:17"])
@pytest.mark.parametrize("handle", HANDLES, ids=lambda handle: handle.__name__)
def test_each_handle_warns(handle, key, producer_url):
    with handle(producer_url) as mine:
        enqueue(mine, **REMINDER)
        with pytest.warns(UserWarning, match=WAITS):
            enqueue(mine, **NOTICE, idempotency_key=key)


@pytest.mark.parametrize("handle", ASYNC_HANDLES, ids=lambda handle: handle.__name__)
def test_each_async_handle_warns(handle, producer_url):
    async def check():
        async with handle(producer_url) as mine:
            await aenqueue(mine, **REMINDER)
            with pytest.warns(UserWarning, match=WAITS):
                await aenqueue(mine, **NOTICE)
            with pytest.warns(UserWarning, match=WAITS):
                await aenqueue_many(mine, [{**NOTICE, "idempotency_key": "a"}, NOTICE])

    asyncio.run(check())


def test_finished_email_warns(producer):
    message = EmailMessage()
    message["To"] = "ada@example.com"
    enqueue(producer, **REMINDER)

    with pytest.warns(UserWarning, match=WAITS):
        enqueue_message(producer, message, ordering_key=NOTICE["ordering_key"])


def test_batch_warns_once_about_the_emails_after_its_own_reminder(producer):
    batch = [NOTICE, REMINDER, {**NOTICE, "ordering_key": "other"}, {**NOTICE, "ordering_key": None}, *[NOTICE] * 30]

    with collect_warnings() as warnings:
        ids = enqueue_many(producer, batch)

    [warning] = warnings
    assert str(ids[4]) in warning
    assert "29 more" in warning
    assert read_blocked_until(producer, ids) == [None] * 4 + [SEND_AT] * 30


def test_email_waits_for_the_latest_of_the_earlier_times(producer):
    enqueue_many(producer, [{**REMINDER, "send_at": SEND_AT - DAY}, REMINDER])

    with pytest.warns(UserWarning, match=WAITS):
        notice = enqueue(producer, **NOTICE, send_at=SEND_AT - 2 * DAY)
    enqueue(producer, **NOTICE, send_at=SEND_AT + DAY)

    assert read_blocked_until(producer, [notice]) == [SEND_AT]


@pytest.mark.parametrize("send_at", [SEND_AT, SEND_AT + DAY])
def test_emails_in_the_order_of_their_times_do_not_warn(producer, send_at):
    ids = [enqueue(producer, **request) for request in (NOTICE, REMINDER, {**REMINDER, "send_at": send_at})]

    assert read_blocked_until(producer, ids) == [None] * 3


@pytest.mark.parametrize(("status", "send_at"), [("FAILED", SEND_AT), ("PENDING", datetime(2020, 1, 1, tzinfo=UTC))])
def test_finished_or_due_email_delays_nothing(connection, producer, status, send_at):
    insert_email(connection, status, ordering_key=NOTICE["ordering_key"], send_at=send_at)

    assert read_blocked_until(producer, [enqueue(producer, **NOTICE)]) == [None]


def test_repeated_request_does_not_warn_about_a_reminder_behind_it(producer):
    first = enqueue(producer, **NOTICE, idempotency_key="invited:17")
    enqueue(producer, **REMINDER)

    assert enqueue(producer, **NOTICE, idempotency_key="invited:17") == first


def test_reminder_that_commits_while_the_key_is_locked_is_seen(connection, producer, producer_url):
    def commit_once_waited_for():
        wait_until(lambda: connection.execute("SELECT 1 FROM pg_locks WHERE NOT granted").fetchone())
        other.commit()

    with psycopg.connect(producer_url) as other:
        enqueue(other, **REMINDER)
        thread = threading.Thread(target=commit_once_waited_for)
        thread.start()
        with pytest.warns(UserWarning, match=WAITS):
            enqueue(producer, **NOTICE)
        thread.join()


@pytest.mark.parametrize(("first", "second", "expected"), [(REMINDER, NOTICE, SEND_AT), (NOTICE, REMINDER, None)])
def test_order_does_not_depend_on_which_transaction_began_first(producer, producer_url, first, second, expected):
    with psycopg.connect(producer_url) as older, collect_warnings():
        older.execute("SELECT")
        ids = [enqueue(producer, **first), enqueue(older, **second)]

    assert read_blocked_until(producer, ids) == [None, expected]


def test_serializable_transactions_with_different_keys_both_commit(producer_url):
    with psycopg.connect(producer_url) as first, psycopg.connect(producer_url) as second:
        first.isolation_level = second.isolation_level = psycopg.IsolationLevel.SERIALIZABLE
        for key, mine in enumerate([first, second, first, second]):
            enqueue(mine, **{**NOTICE, "ordering_key": str(key)})

        first.commit()
        second.commit()


@pytest.mark.parametrize(("key", "count"), [(None, 1), ("appointment:17", 2)])
def test_only_an_ordering_key_adds_a_query(producer_url, key, count):
    queries = []

    with sqlalchemy_session(producer_url) as session:
        locate_schema_on(session.connection())
        sa.event.listen(session.connection(), "before_cursor_execute", lambda *arguments: queries.append(arguments))
        enqueue(session, **{**REMINDER, "ordering_key": key})

    assert len(queries) == count
