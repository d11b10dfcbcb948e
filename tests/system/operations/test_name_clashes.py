"""Email is delivered although an application's table hides ``outbox_events``."""

from typing import Any

import psycopg

from outbox_mail import enqueue
from tests.support.deployment import Deployment


def test_email_is_sent_while_the_events_table_is_hidden(
    connection: psycopg.Connection[Any], deployment: Deployment
) -> None:
    # The default search path starts with the schema that is named after the role.
    connection.execute("CREATE SCHEMA AUTHORIZATION CURRENT_USER CREATE TABLE outbox_events (id serial, payload text)")
    assert deployment.query("SELECT payload FROM outbox_events") == []
    with connection.transaction():
        enqueue(connection, to="ayse@example.com", template="HELLO", parameters={"name": "Ayse"})

    deployment.start_relay()
    deployment.start_worker()

    deployment.wait_until(lambda: deployment.query("SELECT status FROM email_messages") == [("SENT",)])
