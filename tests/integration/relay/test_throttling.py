"""Throttled rows are released at the limit's rate, urgent rows first, with any number of relays."""

from __future__ import annotations

import math
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from uuid import UUID

import psycopg
import pytest

from outbox_mail import Priority, enqueue_many
from outbox_mail.mail.outbox import MAIL
from outbox_mail.outbox.holds.parking import put_messages_on_hold
from outbox_mail.outbox.holds.throttle import (
    CATCH_UP_SECONDS,
    RATE_GROWTH,
    RELEASE_RATE_FACTOR,
    release_throttled_messages,
    upsert_throttle,
)
from outbox_mail.outbox.signals import Signals
from outbox_mail.testing.waiting import wait_until
from relay.housekeeping import MAX_RELEASE_BATCH, Housekeeping

Connection = psycopg.Connection[Any]


@pytest.fixture
def hold_id(connection: Connection) -> int:
    """The id of a throttle hold of 100 per second, with 60 normal and 10 urgent rows parked."""
    hold_id = upsert_throttle(connection, MAIL, "provider", "ses", 100)
    for priority, count in ((Priority.NORMAL, 60), (Priority.HIGH, 10)):
        message: Any = {"to": "a@example.com", "template": "HELLO", "priority": priority}
        ids = enqueue_many(connection, [message] * count)
        assert set(put_messages_on_hold(connection, MAIL, ids, hold_id)) == set(ids)
    return hold_id


def backdate_last_release(connection: Connection, seconds: float) -> None:
    """Set the time of the last release to ``seconds`` ago."""
    connection.execute("UPDATE outbox_holds SET freed_at = now() - make_interval(secs => %s)", [seconds])


def count_released(connection: Connection) -> dict[int, int]:
    """Return the number of released rows for each priority."""
    return dict(
        connection.execute("SELECT priority, count(*) FROM email_messages WHERE hold_id IS NULL GROUP BY 1").fetchall()
    )


def test_release_count_is_proportional_to_elapsed_time(connection: Connection, hold_id: int) -> None:
    connection.execute("UPDATE outbox_holds SET rows_per_second = 15")
    backdate_last_release(connection, -60.0)
    assert release_throttled_messages(connection, MAIL, limit=1000) == 1
    assert count_released(connection) == {}

    backdate_last_release(connection, 1000.0)
    release_throttled_messages(connection, MAIL, limit=1000)

    # After downtime, a relay catches up on one second at most.
    assert count_released(connection) == {
        Priority.HIGH: 10,
        Priority.NORMAL: int((15 * RELEASE_RATE_FACTOR + 1) * CATCH_UP_SECONDS) - 10,
    }


def test_concurrent_relays_share_the_release_rate(database_url: str, connection: Connection, hold_id: int) -> None:
    def free(_: int) -> None:
        with psycopg.connect(database_url, autocommit=True) as own:
            release_throttled_messages(own, MAIL, limit=1000)

    began = time.monotonic()
    backdate_last_release(connection, 0)
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(free, range(40)))

    seconds = time.monotonic() - began
    assert sum(count_released(connection).values()) <= seconds * (
        100 * RELEASE_RATE_FACTOR * math.exp(RATE_GROWTH * seconds) + 1
    )


def test_throttle_without_parked_rows_is_not_polled(connection: Connection) -> None:
    upsert_throttle(connection, MAIL, "provider", "ses", 100)
    assert release_throttled_messages(connection, MAIL, limit=1000) == 0


def test_release_accelerates_when_limit_is_no_longer_hit(connection: Connection, hold_id: int) -> None:
    connection.execute("UPDATE outbox_holds SET rows_per_second = 1")
    for _ in range(20):
        backdate_last_release(connection, 1)
        release_throttled_messages(connection, MAIL, limit=1000)
    [(pace,)] = connection.execute("SELECT rows_per_second FROM outbox_holds").fetchall()
    assert pace > 2

    upsert_throttle(connection, MAIL, "provider", "ses", 1)
    assert connection.execute("SELECT rows_per_second FROM outbox_holds").fetchone() == (1,)


def test_release_is_capped_at_batch_size(connection: Connection, hold_id: int) -> None:
    backdate_last_release(connection, 1)
    release_throttled_messages(connection, MAIL, limit=7)
    assert count_released(connection) == {Priority.HIGH: 7}


def test_hold_keeps_its_id_when_rate_changes(connection: Connection) -> None:
    first = upsert_throttle(connection, MAIL, "provider", "ses", 100)
    assert upsert_throttle(connection, MAIL, "provider", "ses", 101) == first
    assert upsert_throttle(connection, MAIL, "provider", "ses", 50) == first
    assert upsert_throttle(connection, MAIL, "provider", "ses", 5, guessed=True) == first
    assert upsert_throttle(connection, MAIL, "recipient_domain", "ses", 50) != first
    assert connection.execute("SELECT rows_per_second FROM outbox_holds ORDER BY id").fetchall() == [(50,), (50,)]


def test_running_relay_publishes_throttled_rows(relays: Any, broker: Any, connection: Connection, hold_id: int) -> None:
    relays.start()
    wait_until(lambda: len(broker.all_ids()) == 70)
    assert count_released(connection) == {Priority.HIGH: 10, Priority.NORMAL: 60}
    # Rows that are released together share a task.
    assert len(broker.messages()) <= 30


def test_claimed_row_is_not_parked(connection: Connection) -> None:
    hold_id = upsert_throttle(connection, MAIL, "provider", "ses", 100)
    ids: list[UUID] = enqueue_many(connection, [{"to": "a@example.com", "template": "HELLO"}] * 3)
    connection.execute(
        "UPDATE email_messages SET status = 'SENDING', claims = 1, locked_at = now() WHERE id = %s", [ids[0]]
    )
    connection.execute("UPDATE email_messages SET due_at = now() + interval '1 hour' WHERE id = %s", [ids[1]])

    assert put_messages_on_hold(connection, MAIL, ids, hold_id) == [ids[2]]


def test_held_backlog_is_released_in_short_statements_at_a_growing_rate(relays, rows, connection):
    rows.add(3000, hold_id=99)
    housekeeping = Housekeeping(relays.feeds[0], relays.settings(), Signals(), lambda: None)
    seconds, released, rates = 0.0, 0, []
    while rows.count("hold_id IS NOT NULL") > MAX_RELEASE_BATCH:
        delay_seconds = housekeeping._release_held_messages(connection)
        batch = rows.count("hold_id IS NULL") - released
        assert batch <= MAX_RELEASE_BATCH
        rates.append((seconds, batch / delay_seconds))
        seconds, released = seconds + delay_seconds, released + batch

    assert rates[-1][1] > 5 * MAX_RELEASE_BATCH
    assert [rate for _, rate in rates] == [pytest.approx(20 * 1.4**at, abs=1) for at, _ in rates]
