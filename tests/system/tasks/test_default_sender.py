"""Services warn at startup if there is no sender, and need no other setting for their Message-IDs."""

from typing import Any

import psycopg
import pytest

from outbox_mail import enqueue
from tests.support.deployment import Deployment


@pytest.mark.parametrize("command", ["relay.standalone", "celery -A tasks worker"])
def test_service_without_a_sender_warns(deployment: Deployment, command: str) -> None:
    service = deployment.start(*command.split())

    deployment.wait_until(lambda: "default_sender_missing" in deployment.log(service))

    assert "OUTBOX_MAIL_DEFAULT_SENDER" in deployment.log(service)


def test_message_id_uses_the_senders_domain(deployment: Deployment, connection: psycopg.Connection[Any]) -> None:
    id_ = enqueue(connection, to="ada@example.com", subject="Hi", text="Hello")

    service = deployment.start("relay.standalone", OUTBOX_MAIL_DEFAULT_SENDER="Shop <shop@shop.example>")
    deployment.wait_until(deployment.all_sent(1))

    [accepted] = deployment.sink.accepted
    assert accepted.message_id == f"<{id_.hex}@shop.example>"
    assert "default_sender_missing" not in deployment.log(service)
