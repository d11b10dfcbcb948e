"""The lock monitor suspends only the channels that use a locked table."""

from __future__ import annotations

import threading
from types import SimpleNamespace
from typing import Any

import psycopg
import pytest

from outbox_mail.events.outbox import EVENTS
from outbox_mail.mail.outbox import MAIL
from outbox_mail.outbox.deliver.lock_monitor import start_lock_monitors
from outbox_mail.testing.waiting import wait_until

Connection = psycopg.Connection[Any]


@pytest.mark.parametrize(
    ("table", "expected"),
    [
        ("outbox_events", ["events"]),
        ("outbox_event_deliveries", ["events"]),
        ("email_messages", ["mail"]),
        ("outbox_holds", ["mail"]),
        ("outbox_provider_records", ["events", "mail"]),
    ],
)
def test_a_slow_channel_is_suspended_only_by_locks_on_tables_that_it_uses(
    database_url: str, connection: Connection, table: str, expected: list[str]
) -> None:
    database = SimpleNamespace(is_stalled=True, shared_connection=lambda: psycopg.connect(database_url))
    deliveries = [SimpleNamespace(channel=SimpleNamespace(outbox=each), database=database) for each in (MAIL, EVENTS)]
    suspended, polled, finished = [], set(), []
    pool = SimpleNamespace(suspend_channel=lambda delivery: suspended.append(delivery.channel.outbox.name))

    def stop_after_one_poll(_seconds: float) -> bool:
        if (thread := threading.current_thread()) in polled:
            finished.append(thread)
        polled.add(thread)
        return thread in finished

    with connection.transaction():
        connection.execute(f"LOCK TABLE {table}".encode())
        start_lock_monitors(pool, deliveries, stop_after_one_poll)
        wait_until(lambda: len(finished) == 2)

    assert sorted(suspended) == expected
