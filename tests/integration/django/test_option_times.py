"""Options that are evaluated at another time than the email is sent: durations, decorators and commit callbacks."""

from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Any

import psycopg
import pytest
from django.db import connections, transaction

from outbox_mail import Account
from outbox_mail.django import EmailBackend, email_options
from outbox_mail.errors import InvalidRequestError
from tests.support.django_messages import build_message

pytestmark = [pytest.mark.usefixtures("backends"), pytest.mark.filterwarnings("error::UserWarning")]

Connection = psycopg.Connection[Any]
HOUR = timedelta(hours=1)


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
def test_decorator_with_a_fixed_time_warns(name: str) -> None:
    options: dict[str, Any] = {name: datetime.now(UTC) + HOUR}
    with email_options(**options):
        send()

    with pytest.warns(UserWarning, match=f"{name}: .*timedelta") as caught:
        email_options(**options)(send)

    assert [each.filename for each in caught] == [__file__]


def test_late_callback_warns_and_sends_without_the_options(connection: Connection) -> None:
    with (
        pytest.warns(UserWarning, match="^send_at, entity: .*on_commit") as caught,
        transaction.atomic(),
        email_options(send_at=HOUR),
        email_options(entity=("lease", 1)),
    ):
        transaction.on_commit(send)
    send()

    assert len(caught) == 1
    rows = connection.execute("SELECT entity_id, due_at <= now() FROM email_messages").fetchall()
    assert rows == [(None, True), (None, True)]


@pytest.mark.parametrize(
    ("options", "callback"),
    [
        ({"priority": "bulk"}, lambda: None),
        ({"priority": "bulk"}, lambda: send(priority="high")),
        ({"priority": "bulk"}, email_options(priority="high")(send)),
        ({"sensitive": True, "essential": False, "priority": "normal", "tags": []}, send),
        ({"account": Account("oak")}, lambda: EmailBackend(account=Account("oak")).send_messages([build_message()])),
    ],
)
def test_callback_that_misses_nothing_is_quiet(
    recwarn: pytest.WarningsRecorder, options: dict[str, Any], callback: Callable[[], Any]
) -> None:
    with transaction.atomic(), email_options(**options):
        transaction.on_commit(callback)

    assert [each.message for each in recwarn if each.category is UserWarning] == []


def test_only_the_blocks_own_late_callbacks_warn(recwarn: pytest.WarningsRecorder, connection: Connection) -> None:
    with email_options(tags=["outer"]), transaction.atomic():
        transaction.on_commit(send)
        with email_options(priority="bulk"):
            pass
        with email_options(tags=["outer"]):
            transaction.on_commit(send)

    assert [each.message for each in recwarn if each.category is UserWarning] == []
    assert connection.execute("SELECT tags FROM email_messages").fetchall() == [(["outer"],)] * 2


def test_watched_callback_stands_in_for_the_original(caplog: pytest.LogCaptureFixture) -> None:
    def fail() -> None:
        raise RuntimeError

    with transaction.atomic():
        with email_options(priority="bulk"):
            transaction.on_commit(fail, robust=True)
        assert [callback for _, callback, _ in connections["default"].run_on_commit] == [fail]

    assert fail.__qualname__ in caplog.text
