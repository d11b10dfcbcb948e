"""Options that are evaluated at another time than the email is sent: durations, decorators and commit callbacks."""

import logging
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from typing import Any
from unittest.mock import patch

import psycopg
import pytest
from django.db import connections, transaction
from django.test import TestCase

from outbox_mail import NO_ACCOUNT, Account
from outbox_mail.django import EmailBackend, email_options
from outbox_mail.errors import InvalidRequestError
from outbox_mail.mail.templates.names import PRERENDERED
from tests.support.django_messages import build_message
from tests.support.handles import django_connection

pytestmark = [pytest.mark.usefixtures("backends"), pytest.mark.filterwarnings("error::UserWarning")]

Connection = psycopg.Connection[Any]
HOUR = timedelta(hours=1)
OAK = Account("oak")
PLAIN = (None, False, [])


def send(**options: Any) -> None:
    message = build_message()
    message.outbox_options = options
    EmailBackend().send_messages([message])


@pytest.mark.quick
def test_durations_count_from_each_call(connection: Connection) -> None:
    send_later = email_options(send_at=2 * HOUR, expires_at=HOUR)(send)
    before = datetime.now(UTC)
    send_later()
    after = datetime.now(UTC)

    [(due_at, expires_at)] = connection.execute("SELECT due_at, expires_at FROM email_messages")
    assert before + 2 * HOUR <= due_at <= after + 2 * HOUR
    assert expires_at == due_at + HOUR


def test_negative_lifetime_is_refused() -> None:
    with pytest.raises(InvalidRequestError, match="expires_at"), email_options(expires_at=-HOUR):
        pass


@pytest.mark.parametrize("name", ["send_at", "expires_at"])
def test_decorator_with_a_fixed_time_is_refused(name: str) -> None:
    options: dict[str, Any] = {name: datetime.now(UTC) + HOUR}
    with email_options(**options):
        send()

    with pytest.raises(InvalidRequestError) as raised:
        email_options(**options)(send)

    assert raised.value.field == name


def list_options(connection: Connection) -> list[tuple[Any, ...]]:
    """Return each email's account, whether it is scheduled, and its tags."""
    query = "SELECT account, send_at IS NOT NULL, coalesce(tags, '{}') FROM email_messages ORDER BY id"
    return connection.execute(query).fetchall()


@pytest.mark.quick
def test_callback_gets_the_options_of_a_block_that_sent_nothing(connection: Connection) -> None:
    with transaction.atomic():
        transaction.on_commit(send)
        with email_options(send_at=HOUR, account=OAK, sensitive=False):
            transaction.on_commit(send)
        transaction.on_commit(send)

    assert list_options(connection) == [PLAIN, ("oak", True, []), PLAIN]
    assert connection.execute("SELECT DISTINCT template FROM email_messages").fetchall() == [(PRERENDERED,)]


def test_callback_gets_only_the_account_of_a_block_that_sent_email(connection: Connection) -> None:
    @email_options(send_at=HOUR, account=OAK)
    def remind(*, sends: bool) -> None:
        transaction.on_commit(send)
        if sends:
            send()

    with transaction.atomic():
        remind(sends=True)
        remind(sends=False)

    assert list_options(connection) == [("oak", True, []), ("oak", False, []), ("oak", True, [])]


def test_each_nested_block_decides_for_its_own_options(connection: Connection) -> None:
    with transaction.atomic(), email_options(send_at=HOUR, account=OAK):
        with email_options(tags=["inner"]):
            transaction.on_commit(send)
        with email_options(account=NO_ACCOUNT):
            transaction.on_commit(send)
        send()

    assert list_options(connection) == [("oak", True, []), ("oak", False, ["inner"]), PLAIN]


def test_callbacks_own_options_override_the_blocks(connection: Connection) -> None:
    with transaction.atomic(), email_options(account=OAK, tags=["outer"]):
        transaction.on_commit(email_options(account=Account("elm"), tags=["own"])(send))

    assert list_options(connection) == [("elm", False, ["outer", "own"])]


def test_error_report_is_not_the_blocks_own_email(connection: Connection) -> None:
    handler = logging.Handler()
    with transaction.atomic(), email_options(send_at=HOUR), patch.object(handler, "emit", lambda _record: send()):
        handler.handle(logging.makeLogRecord({}))
        transaction.on_commit(send)

    assert list_options(connection) == [PLAIN, (None, True, [])]


def test_rolled_back_savepoint_does_not_hide_a_callback(connection: Connection) -> None:
    with transaction.atomic(), ExitStack() as savepoint:
        transaction.on_commit(send)
        savepoint.enter_context(transaction.atomic())
        transaction.on_commit(send)
        with email_options(account=OAK):
            transaction.set_rollback(True)
            savepoint.close()
            transaction.on_commit(send)

    assert list_options(connection) == [PLAIN, ("oak", False, [])]


def test_captured_callback_gets_the_options(connection: Connection) -> None:
    with transaction.atomic():
        with TestCase.captureOnCommitCallbacks(execute=True) as callbacks, email_options(account=OAK):
            transaction.on_commit(send)

        assert callbacks == [send]
        connections["default"].run_on_commit.clear()

    assert list_options(connection) == [("oak", False, [])]


def test_callback_on_another_database_gets_the_options(connection: Connection, database_url: str) -> None:
    with django_connection(database_url) as other, patch.dict(connections.settings, other=other.settings_dict):
        other.alias = "other"
        other.set_autocommit(True)
        connections["other"] = other
        try:
            with transaction.atomic("other"), email_options(account=OAK):
                transaction.on_commit(send, using="other")
        finally:
            del connections["other"]

    assert list_options(connection) == [("oak", False, [])]


def test_watched_callback_stands_in_for_the_original(caplog: pytest.LogCaptureFixture) -> None:
    def fail() -> None:
        raise RuntimeError

    with transaction.atomic():
        with email_options(priority="bulk"):
            transaction.on_commit(fail, robust=True)
        assert [callback for _, callback, _ in connections["default"].run_on_commit] == [fail]

    assert fail.__qualname__ in caplog.text
