"""Invoicing: a function that the outbox's own workers call."""

from __future__ import annotations

from typing import Any

from psycopg import Connection

from examples.demo.receivers.effect_log import book
from outbox_mail.events import Event, consumer


@consumer("invoicing", database="INVOICING_DATABASE_URL")
def invoice(event: Event, connection: Connection[Any]) -> None:
    """Write an invoice for an order, or take it back."""
    book(connection, "invoicing", event)
