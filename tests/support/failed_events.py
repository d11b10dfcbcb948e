"""Inserts failed event deliveries."""

from typing import Any
from uuid import UUID

import psycopg

from outbox_mail import emit

Connection = psycopg.Connection[Any]


def insert_failed_order_event(connection: Connection, **options: Any) -> tuple[UUID, UUID]:
    """Emit an event for order 42 with one failed delivery, and return both ids."""
    with connection.transaction():
        event = emit(connection, type="order.placed", entity=("order", "42"), data={}, **options)
    [(delivery,)] = connection.execute(
        """INSERT INTO outbox_event_deliveries (event_id, destination, type, status, failed_at, error_code, entity_type,
            entity_id) VALUES (%s, 'erp', 'order.placed', 'FAILED', now(), 'http_422', 'order', '42') RETURNING id""",
        [event],
    )
    return event, delivery


def insert_failed_delivery(connection: Connection) -> UUID:
    [(id_,)] = connection.execute(
        """INSERT INTO outbox_event_deliveries (event_id, destination, type, status, failed_at, error_code)
            VALUES (gen_random_uuid(), 'erp', 'order.placed', 'FAILED', now(), 'http_422') RETURNING id"""
    )
    return id_
