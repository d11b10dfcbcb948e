"""Reusing an idempotency key causes a warning if the message will not be sent, or not at the requested time."""

from datetime import UTC, datetime, timedelta
from typing import Any
from uuid import UUID

import psycopg
import pytest

from outbox_mail import enqueue
from outbox_mail.operations.messages.actions import CANCEL, DISCARD, REQUEUE, apply_action

Connection = psycopg.Connection[Any]
pytestmark = pytest.mark.filterwarnings("error::UserWarning")
NOW = datetime.now(UTC)
DAY = timedelta(days=1)


def schedule(connection: Connection) -> UUID:
    with connection.transaction():
        return enqueue(connection, to="ayse@example.com", template="REMINDER", idempotency_key="reminder-1")


def test_key_of_a_dismissed_message_warns_until_it_is_requeued(connection: Connection) -> None:
    id_ = schedule(connection)

    for action in (CANCEL, DISCARD):
        apply_action(connection, action, id_, by="ayse", reason="paid")
        with pytest.warns(UserWarning, match=f"{id_}, which was {action.done}") as caught:
            assert schedule(connection) == id_
        assert caught[0].filename == __file__

    apply_action(connection, REQUEUE, id_, by="ayse", reason="payment reversed")
    assert schedule(connection) == id_


def test_key_of_a_failed_message_warns(connection: Connection) -> None:
    id_ = schedule(connection)
    apply_action(connection, CANCEL, id_, by="ayse", reason="to reach FAILED")
    connection.execute("UPDATE email_messages SET error_code = 'parameter_invalid'")

    with pytest.warns(UserWarning, match=f"{id_}, which failed with parameter_invalid, .*requeue.*new key"):
        assert schedule(connection) == id_


def schedule_after(connection: Connection, delay: timedelta | None) -> UUID:
    send_at = None if delay is None else NOW + delay
    return enqueue(connection, to="ayse@example.com", template="REMINDER", idempotency_key="r-1", send_at=send_at)


@pytest.mark.parametrize(("first", "second"), [(DAY, 2 * DAY), (DAY, None), (None, DAY), (-DAY, DAY), (-2 * DAY, -DAY)])
def test_key_with_a_different_send_at_warns(connection: Connection, first, second) -> None:
    id_ = schedule_after(connection, first)

    with pytest.warns(UserWarning, match=f"{id_}, which has a different send_at, .*cancel it first"):
        assert schedule_after(connection, second) == id_


@pytest.mark.parametrize("delay", [timedelta(minutes=10), 3 * DAY, timedelta(minutes=-5)], ids=str)
def test_later_retry_with_the_same_delay_does_not_warn(connection: Connection, delay) -> None:
    id_ = schedule_after(connection, datetime.now(UTC) - NOW + delay)
    connection.execute(
        "UPDATE email_messages SET created_at = created_at - '1 h'::interval, send_at = send_at - '1 h'::interval"
    )

    assert schedule_after(connection, datetime.now(UTC) - NOW + delay) == id_


def test_retry_that_asks_for_the_current_time_does_not_warn(connection: Connection) -> None:
    id_ = schedule_after(connection, -DAY)

    assert schedule_after(connection, datetime.now(UTC) - NOW) == id_


@pytest.mark.parametrize(("first", "second"), [(DAY, DAY + timedelta(seconds=30)), (-DAY, None), (-DAY, -DAY)])
def test_key_with_an_equivalent_send_at_does_not_warn(connection: Connection, first, second) -> None:
    assert schedule_after(connection, first) == schedule_after(connection, second)
