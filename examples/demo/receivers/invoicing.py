"""An invoicing consumer that runs inside the outbox workers."""

from typing import Any

from psycopg import Connection

from examples.demo.receivers.effect_log import record_effect
from outbox_mail.events import Event, consumer


@consumer("invoicing", database="INVOICING_DATABASE_URL")
def invoice(event: Event, connection: Connection[Any]) -> None:
    """Simulate issuing or cancelling the invoice for an order."""
    record_effect(connection, "invoicing", event)
