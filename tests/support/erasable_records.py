"""Records that contain personal data, and a command runner that may erase them."""

from typing import Any
from uuid import UUID

import psycopg
import pytest

from outbox_mail import emit, enqueue
from tests.support.commands import InProcessRunner
from tests.support.logins import build_role_url

Connection = psycopg.Connection[Any]

ADA = "ada@lovelace.example"


@pytest.fixture
def run(database_url: str) -> InProcessRunner:
    url = build_role_url("console", database_url)
    return InProcessRunner(OUTBOX_MAIL_DATABASE_URL=url, USER="ayse")


def list_text_columns(connection: Connection) -> dict[tuple[str, str], str]:
    rows = connection.execute(
        """SELECT table_name, column_name, udt_name FROM information_schema.columns WHERE table_schema = 'outbox_mail'
            AND udt_name !~ '^_?(uuid|int[248]|float8|bool|timestamptz)$'"""
    )
    return {(table, column): type_ for table, column, type_ in rows}


def insert_sent_email(connection: Connection, **options: Any) -> UUID:
    defaults = {"template": "ORDER", "to": "shop@example.com", "ordering_key": "key", "entity": ("order", "1")}
    with connection.transaction():
        id_ = enqueue(connection, **defaults | options)
    connection.execute("UPDATE email_messages SET status = 'SENT', claims = 1, sent_at = now() WHERE id = %s", [id_])
    return id_


def insert_event(connection: Connection, entity_id: str, status: str = "SENT") -> tuple[UUID, UUID]:
    with connection.transaction():
        event = emit(connection, type="customer.changed", entity=("customer", entity_id), data={"name": "Someone"})
    connection.execute("UPDATE outbox_events SET routed_at = now() WHERE id = %s", [event])
    [(delivery,)] = connection.execute(
        """INSERT INTO outbox_event_deliveries
                (event_id, destination, type, entity_type, entity_id, ordering_key, ordering_seq, status, sent_at)
            VALUES (%(event)s, 'erp', 'customer.changed', 'customer', %(id)s::text, 'erp:customer:' || %(id)s::text, 1,
                %(status)s::text, CASE WHEN %(status)s::text = 'SENT' THEN now() END) RETURNING id""",
        {"event": event, "id": entity_id, "status": status},
    )
    return event, delivery
