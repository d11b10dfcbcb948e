"""Reusing the idempotency key of a message that will not be sent causes a warning."""

from __future__ import annotations

from typing import Any
from uuid import UUID

import psycopg
import pytest

from outbox_mail import enqueue
from outbox_mail.operations.messages.actions import CANCEL, DISCARD, REQUEUE, apply_action

Connection = psycopg.Connection[Any]
pytestmark = pytest.mark.filterwarnings("error::UserWarning")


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
