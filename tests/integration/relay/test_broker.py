"""A broker that rejects the relay, is flushed or loses a task only delays messages."""

from __future__ import annotations

import json
from typing import Any
from unittest import mock

import psycopg
import pytest
import redis

from outbox_mail.constants import BROKER_MARK_KEY, QUEUES, SEEN_MARK, Priority
from outbox_mail.embedded import RedisServer
from outbox_mail.mail.outbox import MAIL
from outbox_mail.operations.health import assess_health
from outbox_mail.outbox import transitions
from outbox_mail.outbox.process_registry import record_heartbeat
from outbox_mail.outbox.relay_queries import BROKER_LOST
from outbox_mail.outbox.signals import Published
from outbox_mail.testing.waiting import wait_until
from relay.recovery import recover_from_broker_loss
from tests.support.relays import count_queued, failures, get_lost_counts

Connection = psycopg.Connection[Any]


@pytest.fixture(autouse=True)
def _check_the_broker_often(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("relay.loop.BROKER_CHECK_SECONDS", 0.05)


def wait_for_marker_checks(running: Any) -> None:
    """Wait until the relay has checked the broker's marker at least twice more, and acted on the result."""
    publisher = running.relay._broker
    with mock.patch.object(publisher, "is_intact", wraps=publisher.is_intact) as is_intact:
        # A check that finds the wrong marker looks twice.
        wait_until(lambda: is_intact.call_count > 4)


def test_relay_retries_after_broker_authentication_failure(relays: Any, redis_server: RedisServer, rows: Any) -> None:
    relays.broker_url = redis_server.url.replace("redis://:", "redis://:wrong")
    rows.add()
    running = relays.start()

    wait_until(lambda: len(failures(running)) >= 2)
    assert rows.count_published() == 0


def test_first_start_reports_no_loss(relays: Any, redis_server: RedisServer, rows: Any) -> None:
    rows.add()
    running = relays.start()
    wait_until(lambda: rows.count_published() == 1)

    assert get_lost_counts(running) == []
    with redis.Redis.from_url(redis_server.url) as client:
        mark = client.get(BROKER_MARK_KEY).decode()
    assert mark == rows.value("SELECT broker_mark FROM outbox_relay_state")


def test_rows_are_republished_once_after_broker_flush(
    relays: Any, redis_server: RedisServer, rows: Any, broker: Any
) -> None:
    running = relays.start(relay_ids_per_task=1)
    rows.add(300)
    wait_until(lambda: rows.count_published() == 300)

    with redis.Redis.from_url(redis_server.url) as client:
        client.flushall()

    wait_until(lambda: count_queued(redis_server) == 300)
    wait_until(lambda: rows.count_published() == 300)
    assert get_lost_counts(running) == [300]
    wait_until(lambda: sum(s.count for s in running.signals if isinstance(s, Published)) == 600)


def test_two_installations_on_one_redis_are_reported_and_do_not_flood_it(
    relays: Any,
    redis_server: RedisServer,
    rows: Any,
    postgres: Any,
    server_owner: Any,
    connection: Connection,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("relay.loop.HEARTBEAT_SECONDS", 0.1)
    server_owner.connected().execute("CREATE DATABASE another TEMPLATE migrated")
    rows.add(50)
    first = relays.start(relay_ids_per_task=1)
    wait_until(lambda: rows.count_published() == 50)
    second = relays.start(relay_ids_per_task=1, database_url=postgres.get_database_url("another"))

    def told() -> str:
        return assess_health(connection, relays.settings()).sentence

    wait_until(lambda: "another installation uses the same Redis database" in told())
    # The relays could otherwise keep replacing each other's marker.
    wait_for_marker_checks(first)
    wait_for_marker_checks(second)
    assert get_lost_counts(first) == []
    assert count_queued(redis_server) == 50


def test_new_marker_causes_no_false_broker_mismatch(
    relays: Any, redis_server: RedisServer, rows: Any, connection: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    # A later heartbeat would undo the change to the relay's pid.
    monkeypatch.setattr("relay.loop.HEARTBEAT_SECONDS", 3600)
    running = relays.start(health_stale_seconds=3600)
    wait_until(lambda: rows.value("SELECT count(broker_mark) FROM outbox_relay_state WHERE asleep"))
    seen = {SEEN_MARK: rows.value("SELECT broker_mark FROM outbox_relay_state")}
    record_heartbeat(connection, "worker", "idle", seen)
    connection.execute("UPDATE outbox_processes SET pid = pid + 1 WHERE kind = 'relay'")

    with redis.Redis.from_url(redis_server.url) as client:
        client.flushall()
    wait_until(lambda: get_lost_counts(running))

    assert assess_health(connection, relays.settings()).sentence == "No beat is running."
    record_heartbeat(connection, "worker", "idle", seen)
    assert "a different Redis" in assess_health(connection, relays.settings()).sentence


def test_marker_of_wrong_type_is_replaced(relays: Any, redis_server: RedisServer, rows: Any) -> None:
    rows.add()
    relays.once()
    with redis.Redis.from_url(redis_server.url) as client:
        client.delete(BROKER_MARK_KEY)
        client.rpush(BROKER_MARK_KEY, "x")

    assert [relays.once(), relays.once()] == [1, 0]


def test_countdown_rows_are_republished_only_when_due(
    relays: Any, redis_server: RedisServer, rows: Any, connection: Connection
) -> None:
    (id_,) = rows.add()
    relays.once()
    connection.execute("UPDATE email_messages SET due_at = now() + interval '1 hour' WHERE id = %s", [id_])
    with redis.Redis.from_url(redis_server.url) as client:
        client.flushall()

    relays.once()

    assert rows.column("published_at", id_) is None
    assert count_queued(redis_server) == 0
    connection.execute("UPDATE email_messages SET due_at = now() WHERE id = %s", [id_])
    assert relays.once() == 1


def test_only_one_relay_repairs_broker_loss(relays: Any, redis_server: RedisServer, rows: Any) -> None:
    both = [relays.start(relay_ids_per_task=1) for _ in range(2)]
    rows.add(500)
    wait_until(lambda: rows.count_published() == 500)

    with redis.Redis.from_url(redis_server.url) as client:
        client.flushall()

    wait_until(lambda: rows.count_published() == 500 and count_queued(redis_server) >= 500)
    for running in both:
        wait_for_marker_checks(running)
    assert sorted(count for running in both for count in get_lost_counts(running)) == [500]
    assert count_queued(redis_server) == 500


def test_interrupted_repair_is_repeated(
    relays: Any, redis_server: RedisServer, rows: Any, connection: Connection
) -> None:
    """The relay is killed after writing its marker to the broker and before committing."""
    rows.add(10)
    relays.once()
    with redis.Redis.from_url(redis_server.url) as client:
        client.flushall()
        client.set(BROKER_MARK_KEY, "left by the one that was killed")

    assert relays.once() == 10


def test_repair_is_retried_after_database_error(
    relays: Any, rows: Any, connection: Connection, database_url: str
) -> None:
    rows.add(10)
    relays.once()
    connection.execute("UPDATE outbox_relay_state SET broker_mark = 'lost'")
    relay, _ = relays.make()
    with psycopg.connect(database_url) as other:
        other.execute("SELECT FROM outbox_relay_state FOR UPDATE")
        connection.execute("SET lock_timeout = '200ms'")
        with pytest.raises(psycopg.errors.LockNotAvailable):
            recover_from_broker_loss(connection, [MAIL], relay._broker, lambda outbox: pytest.fail(outbox.name))

    assert recover_from_broker_loss(connection, [MAIL], relay._broker, lambda outbox: pytest.fail(outbox.name)) == 10


def test_repair_includes_another_relays_uncommitted_round(
    relays: Any, redis_server: RedisServer, rows: Any, connection: Connection
) -> None:
    """The repair waits for the round that published before the loss and commits after it."""
    rows.add(10)
    relays.once()
    rows.add(10)
    slow, _ = relays.make()
    publish = slow._broker.publish
    repaired: list[int] = []

    def publish_and_lose(tasks: Any, at: Any) -> int:
        count: int = publish(tasks, at)
        with redis.Redis.from_url(redis_server.url) as client:
            client.flushall()
        with pytest.raises(psycopg.errors.LockNotAvailable):
            repaired.append(relays.once())
        return count

    slow._broker.publish = publish_and_lose
    slow.run_once()

    assert repaired == []
    assert relays.once() == 20
    assert count_queued(redis_server) == 20


def consume(redis_server: RedisServer, priority: Priority = Priority.NORMAL) -> None:
    with redis.Redis.from_url(redis_server.url) as client:
        assert client.rpop(QUEUES[priority]) is not None


def test_row_is_republished_when_its_task_is_lost(
    relays: Any, redis_server: RedisServer, rows: Any, connection: Connection
) -> None:
    rows.add()
    running = relays.start(republish_seconds=0.5)
    wait_until(lambda: rows.count_published() == 1)

    consume(redis_server)

    wait_until(lambda: count_queued(redis_server) == 1)
    wait_until(lambda: sum(s.republished for s in running.signals if isinstance(s, Published)) == 1)


@pytest.mark.parametrize(("silent_seconds", "published"), [(50, 1), (10, 0)])
def test_tasks_prefetched_by_killed_worker_are_republished(
    relays: Any, redis_server: RedisServer, rows: Any, connection: Connection, silent_seconds: int, published: int
) -> None:
    rows.add()
    relays.once()
    consume(redis_server)
    age_published_rows(redis_server, connection, 60)
    record_heartbeat(connection, "worker", "idle")
    connection.execute("UPDATE outbox_processes SET progress_at = now() - make_interval(secs => %s)", [silent_seconds])

    assert relays.once() == published


@pytest.mark.parametrize(("lost_seconds", "published"), [(50, 1), (100, 0)])
def test_tasks_lost_in_worker_disconnect_are_republished(
    relays: Any, redis_server: RedisServer, rows: Any, connection: Connection, lost_seconds: int, published: int
) -> None:
    rows.add()
    relays.once()
    consume(redis_server)
    age_published_rows(redis_server, connection, 60)
    record_heartbeat(connection, "worker", "idle", {BROKER_LOST: lost_seconds})

    assert relays.once() == published


def test_queued_backlog_is_not_republished(
    relays: Any, redis_server: RedisServer, rows: Any, connection: Connection
) -> None:
    rows.add(50)
    relays.once(relay_ids_per_task=1)
    connection.execute("UPDATE email_messages SET due_at = now() - interval '1 hour'")
    age_published_rows(redis_server, connection, 3600)

    for _ in range(3):
        assert relays.once(republish_seconds=60) == 0
    assert count_queued(redis_server) == 50


def test_lost_task_is_detected_during_backlog(
    relays: Any, redis_server: RedisServer, rows: Any, connection: Connection
) -> None:
    (gone,) = rows.add()
    relays.once()
    consume(redis_server)
    age_published_rows(redis_server, connection, 3600)
    rows.add(5)
    relays.once(relay_ids_per_task=1, republish_seconds=86400)
    age_published_rows(redis_server, connection, 1800)

    assert relays.once(republish_seconds=60) == 1
    assert rows.value("SELECT count(*) FROM email_messages WHERE published_at > now() - interval '1 minute'") == 1
    assert rows.value("SELECT id FROM email_messages ORDER BY published_at DESC LIMIT 1") == gone


def age_published_rows(redis_server: RedisServer, connection: Connection, seconds: int) -> None:
    """Backdate the published rows and the queued tasks by ``seconds``."""
    connection.execute(
        """UPDATE email_messages SET published_at = published_at - make_interval(secs => %(s)s),
            due_at = due_at - make_interval(secs => %(s)s)""",
        {"s": seconds},
    )
    with redis.Redis.from_url(redis_server.url) as client:
        for queue in QUEUES.values():
            for index, raw in enumerate(client.lrange(queue, 0, -1)):
                message = json.loads(raw)
                message["properties"]["timestamp"] -= seconds
                client.lset(queue, index, json.dumps(message))


@pytest.mark.parametrize(
    "foreign",
    [b"\xff\xfe", b"not json", b"[]", b"{}", b'{"properties": {"timestamp": "yesterday"}}',
     b'{"properties": {"timestamp": 1e999}}', b'{"properties": {"timestamp": -62135596800}}',
     b'{"properties": {"timestamp": 4102444800}}', b'{"properties": null}', b"[" * 100_000],
)  # fmt: skip
def test_foreign_messages_in_queue_cause_no_duplicates(
    relays: Any, redis_server: RedisServer, rows: Any, connection: Connection, foreign: bytes
) -> None:
    rows.add()
    relays.once()
    age_published_rows(redis_server, connection, 3600)
    consume(redis_server)
    with redis.Redis.from_url(redis_server.url) as client:
        client.rpush(QUEUES[Priority.NORMAL], foreign)

        assert relays.once(republish_seconds=60) == 0
        client.delete(QUEUES[Priority.NORMAL])
    assert relays.once(republish_seconds=60) == 1


def test_repair_skips_row_being_claimed(
    relays: Any, redis_server: RedisServer, rows: Any, connection: Connection
) -> None:
    first, second = rows.add(2)
    relays.once()
    assert transitions.claim(connection, MAIL, first, provider="memory")
    with redis.Redis.from_url(redis_server.url) as client:
        client.flushall()

    assert relays.once() == 1
    assert rows.column("status", first) == "SENDING"
    assert rows.column("published_at", second) is not None
