"""The relay's window refills after the database has stalled in real time."""

import time
from typing import Any

import psycopg

from outbox_mail.testing.waiting import wait_until


def test_window_refills_after_database_stall(
    relays: Any, broker: Any, rows: Any, connection: psycopg.Connection[Any]
) -> None:
    rows.add(20)
    relays.start(relay_window=10)
    asked = "SELECT doing FROM outbox_processes"
    wait_until(lambda: connection.execute(asked).fetchone() == ("waiting for workers",))
    with connection.transaction():
        connection.execute("LOCK outbox_processes, email_messages IN ACCESS EXCLUSIVE MODE")
        time.sleep(2)

    assert len(broker.take()) == 10

    wait_until(lambda: rows.count_published() == 20, seconds=20)
