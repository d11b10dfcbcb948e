"""A broker that is down, hung, full or flushed only delays messages."""

from __future__ import annotations

import json
import os
import signal
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psycopg
import pytest
import redis

from outbox_mail.constants import BROKER_MARK_KEY, QUEUES, SEEN_MARK, Priority
from outbox_mail.embedded import RedisServer
from outbox_mail.mail.outbox import MAIL
from outbox_mail.operations.health import assess_health
from outbox_mail.outbox import transitions
from outbox_mail.outbox.holds.parking import get_or_create_throttle, put_messages_on_hold
from outbox_mail.outbox.process_registry import record_heartbeat
from outbox_mail.outbox.relay_queries import BROKER_LOST
from outbox_mail.outbox.signals import BrokerLost, Published, PublishFailed
from outbox_mail.testing.waiting import wait_until
from relay.loop import BROKER_CHECK_SECONDS
from relay.recovery import recover_from_broker_loss

Connection = psycopg.Connection[Any]


@pytest.fixture
def server(tmp_path: Path) -> Iterator[RedisServer]:
    """A dedicated Redis server for this test."""
    with RedisServer(tmp_path / "redis", persistent=True) as made:
        yield made


@pytest.fixture
def isolated_relays(relays: Any, server: RedisServer) -> Any:
    """A relay factory that uses the dedicated Redis server."""
    relays.broker_url = server.url
    return relays


def count_queued(server: RedisServer) -> int:
    with redis.Redis.from_url(server.url) as client:
        return sum(client.llen(queue) for queue in QUEUES.values())


def get_lost_counts(running: Any) -> list[int]:
    return [signal.freed for signal in running.signals if isinstance(signal, BrokerLost)]


def failures(running: Any) -> list[PublishFailed]:
    return [signal for signal in running.signals if isinstance(signal, PublishFailed)]


def test_broker_outage_changes_no_row_and_relay_resumes(
    isolated_relays: Any, server: RedisServer, rows: Any, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO")
    server.kill()
    (id_,) = rows.add()
    running = isolated_relays.start()
    wait_until(lambda: len(failures(running)) >= 3)
    before = rows.value("SELECT to_jsonb(m)::text FROM email_messages m")

    assert rows.column("published_at", id_) is None
    assert rows.column("attempt_count", id_) == 0
    assert rows.value("SELECT to_jsonb(m)::text FROM email_messages m") == before
    waits = [failure.retry_in_seconds for failure in failures(running)]
    assert all(0 < wait <= 0.5 for wait in waits)

    server.start()
    wait_until(lambda: count_queued(server) == 1)
    wait_until(lambda: rows.count_published() == 1)
    wait_until(lambda: "relay_recovered" in caplog.messages)


def test_released_rows_do_not_shorten_broker_backoff(
    isolated_relays: Any, server: RedisServer, rows: Any, connection: Connection
) -> None:
    put_messages_on_hold(connection, MAIL, rows.add(500), get_or_create_throttle(connection, MAIL, "ses"))
    server.kill()
    started = time.monotonic()
    running = isolated_relays.start(relay_backoff_max_seconds=5, broker_timeout_seconds=0.1)

    wait_until(lambda: len(failures(running)) >= 5)

    waits = [failure.retry_in_seconds for failure in failures(running)]
    assert sum(waits[:-1]) <= time.monotonic() - started


def test_errors_hide_the_broker_password(
    isolated_relays: Any, server: RedisServer, rows: Any, caplog: pytest.LogCaptureFixture
) -> None:
    password = server.url.split(":")[2].split("@")[0]
    server.kill()
    isolated_relays.broker_url = server.url
    running = isolated_relays.start()
    wait_until(lambda: failures(running))

    said = [failure.reason for failure in failures(running)] + [str(record.__dict__) for record in caplog.records]
    assert said
    assert not [text for text in said if password in text]


def test_relay_retries_after_broker_authentication_failure(
    isolated_relays: Any, server: RedisServer, rows: Any
) -> None:
    isolated_relays.broker_url = server.url.replace("redis://:", "redis://:wrong")
    rows.add()
    running = isolated_relays.start()

    wait_until(lambda: len(failures(running)) >= 2)
    assert rows.count_published() == 0


def test_hung_broker_times_out(isolated_relays: Any, server: RedisServer, rows: Any) -> None:
    running = isolated_relays.start(broker_timeout_seconds=0.5)
    rows.add()
    wait_until(lambda: rows.count_published() == 1)
    os.kill(server.pid, signal.SIGSTOP)
    try:
        rows.add()
        wait_until(lambda: failures(running))
        wait_until(lambda: rows.count_published() == 1)
    finally:
        os.kill(server.pid, signal.SIGCONT)

    wait_until(lambda: rows.count_published() == 2)


def test_hung_broker_does_not_block_shutdown(isolated_relays: Any, server: RedisServer, rows: Any) -> None:
    running = isolated_relays.start(broker_timeout_seconds=1)
    wait_until(lambda: rows.value("SELECT count(*) FROM outbox_relay_state WHERE broker_mark IS NOT NULL"))
    os.kill(server.pid, signal.SIGSTOP)
    try:
        wait_until(lambda: failures(running))
        running.stop()
    finally:
        os.kill(server.pid, signal.SIGCONT)


def test_full_broker_changes_no_row_and_gets_few_duplicates(
    isolated_relays: Any, server: RedisServer, rows: Any
) -> None:
    isolated_relays.once()
    with redis.Redis.from_url(server.url) as client:
        client.config_set("maxmemory", "1")
        rows.add(200)
        running = isolated_relays.start()
        wait_until(lambda: len(failures(running)) >= 4)
        assert rows.count_published() == 0
        client.config_set("maxmemory", "0")

    wait_until(lambda: rows.count_published() == 200)
    assert get_lost_counts(running) == []


def test_first_start_reports_no_loss(isolated_relays: Any, server: RedisServer, rows: Any) -> None:
    rows.add()
    running = isolated_relays.start()
    wait_until(lambda: rows.count_published() == 1)

    assert get_lost_counts(running) == []
    with redis.Redis.from_url(server.url) as client:
        mark = client.get(BROKER_MARK_KEY).decode()
    assert mark == rows.value("SELECT broker_mark FROM outbox_relay_state")


def test_rows_are_republished_once_after_broker_flush(
    isolated_relays: Any, server: RedisServer, rows: Any, broker: Any
) -> None:
    running = isolated_relays.start(relay_ids_per_task=1)
    rows.add(300)
    wait_until(lambda: rows.count_published() == 300)

    with redis.Redis.from_url(server.url) as client:
        client.flushall()

    wait_until(lambda: count_queued(server) == 300)
    wait_until(lambda: rows.count_published() == 300)
    assert get_lost_counts(running) == [300]
    wait_until(lambda: sum(s.count for s in running.signals if isinstance(s, Published)) == 600)


def test_two_installations_on_one_redis_are_reported_and_do_not_flood_it(
    isolated_relays: Any, server: RedisServer, rows: Any, postgres: Any, server_owner: Any, connection: Connection
) -> None:
    server_owner.connected().execute("CREATE DATABASE another TEMPLATE migrated")
    rows.add(50)
    first = isolated_relays.start(relay_ids_per_task=1)
    wait_until(lambda: rows.count_published() == 50)
    isolated_relays.start(relay_ids_per_task=1, database_url=postgres.get_database_url("another"))

    def told() -> str:
        return assess_health(connection, isolated_relays.settings()).sentence

    wait_until(lambda: "another installation uses the same Redis database" in told())
    # The relays check the marker every second and could otherwise keep replacing it.
    time.sleep(2.5 * BROKER_CHECK_SECONDS)
    assert get_lost_counts(first) == []
    assert count_queued(server) == 50


def test_new_marker_causes_no_false_broker_mismatch(
    isolated_relays: Any, server: RedisServer, rows: Any, connection: Connection
) -> None:
    running = isolated_relays.start()
    wait_until(lambda: rows.value("SELECT count(broker_mark) FROM outbox_relay_state"))
    seen = {SEEN_MARK: rows.value("SELECT broker_mark FROM outbox_relay_state")}
    record_heartbeat(connection, "worker", "idle", seen)
    connection.execute("UPDATE outbox_processes SET pid = pid + 1 WHERE kind = 'relay'")

    with redis.Redis.from_url(server.url) as client:
        client.flushall()
    wait_until(lambda: get_lost_counts(running))

    assert assess_health(connection, isolated_relays.settings()).sentence == "No beat is running."
    record_heartbeat(connection, "worker", "idle", seen)
    assert "a different Redis" in assess_health(connection, isolated_relays.settings()).sentence


def test_marker_of_wrong_type_is_replaced(isolated_relays: Any, server: RedisServer, rows: Any) -> None:
    rows.add()
    isolated_relays.once()
    with redis.Redis.from_url(server.url) as client:
        client.delete(BROKER_MARK_KEY)
        client.rpush(BROKER_MARK_KEY, "x")

    assert [isolated_relays.once(), isolated_relays.once()] == [1, 0]


@pytest.mark.parametrize("comes_back_with_its_contents", [True, False])
def test_rows_are_republished_after_broker_restart(
    tmp_path: Path, relays: Any, rows: Any, comes_back_with_its_contents: bool
) -> None:
    with RedisServer(tmp_path / "own", persistent=comes_back_with_its_contents) as server:
        relays.broker_url = server.url
        running = relays.start(relay_ids_per_task=1)
        rows.add(20)
        wait_until(lambda: rows.count_published() == 20)

        server.restart()

        wait_until(lambda: get_lost_counts(running) == [20])
        wait_until(lambda: count_queued(server) == (40 if comes_back_with_its_contents else 20))
        wait_until(lambda: rows.count_published() == 20)
        running.stop()


def test_countdown_rows_are_republished_only_when_due(
    isolated_relays: Any, server: RedisServer, rows: Any, connection: Connection
) -> None:
    (id_,) = rows.add()
    isolated_relays.once()
    connection.execute("UPDATE email_messages SET due_at = now() + interval '1 hour' WHERE id = %s", [id_])
    with redis.Redis.from_url(server.url) as client:
        client.flushall()

    isolated_relays.once()

    assert rows.column("published_at", id_) is None
    assert count_queued(server) == 0
    connection.execute("UPDATE email_messages SET due_at = now() WHERE id = %s", [id_])
    assert isolated_relays.once() == 1


def test_only_one_relay_repairs_broker_loss(isolated_relays: Any, server: RedisServer, rows: Any) -> None:
    both = [isolated_relays.start(relay_ids_per_task=1) for _ in range(2)]
    rows.add(500)
    wait_until(lambda: rows.count_published() == 500)

    with redis.Redis.from_url(server.url) as client:
        client.flushall()

    wait_until(lambda: rows.count_published() == 500 and count_queued(server) >= 500)
    time.sleep(1.5)
    assert sorted(count for running in both for count in get_lost_counts(running)) == [500]
    assert count_queued(server) == 500


def test_interrupted_repair_is_repeated(
    isolated_relays: Any, server: RedisServer, rows: Any, connection: Connection
) -> None:
    """The relay is killed after writing its marker to the broker and before committing."""
    rows.add(10)
    isolated_relays.once()
    with redis.Redis.from_url(server.url) as client:
        client.flushall()
        client.set(BROKER_MARK_KEY, "left by the one that was killed")

    assert isolated_relays.once() == 10


def test_repair_is_retried_after_database_error(
    isolated_relays: Any, rows: Any, connection: Connection, database_url: str
) -> None:
    rows.add(10)
    isolated_relays.once()
    connection.execute("UPDATE outbox_relay_state SET broker_mark = 'lost'")
    relay, _ = isolated_relays.make()
    with psycopg.connect(database_url) as other:
        other.execute("SELECT FROM outbox_relay_state FOR UPDATE")
        connection.execute("SET lock_timeout = '200ms'")
        with pytest.raises(psycopg.errors.LockNotAvailable):
            recover_from_broker_loss(connection, [MAIL], relay._broker, lambda outbox: pytest.fail(outbox.name))

    assert recover_from_broker_loss(connection, [MAIL], relay._broker, lambda outbox: pytest.fail(outbox.name)) == 10


def test_repair_includes_another_relays_uncommitted_round(
    isolated_relays: Any, server: RedisServer, rows: Any, connection: Connection
) -> None:
    """The repair waits for the round that published before the loss and commits after it."""
    rows.add(10)
    isolated_relays.once()
    rows.add(10)
    slow, _ = isolated_relays.make()
    publish = slow._broker.publish
    repaired: list[int] = []

    def publish_and_lose(tasks: Any, at: Any) -> int:
        count: int = publish(tasks, at)
        with redis.Redis.from_url(server.url) as client:
            client.flushall()
        with pytest.raises(psycopg.errors.LockNotAvailable):
            repaired.append(isolated_relays.once(relay_database_timeout_seconds=1))
        return count

    slow._broker.publish = publish_and_lose
    slow.run_once()

    assert repaired == []
    assert isolated_relays.once() == 20
    assert count_queued(server) == 20


def consume(server: RedisServer, priority: Priority = Priority.NORMAL) -> None:
    with redis.Redis.from_url(server.url) as client:
        assert client.rpop(QUEUES[priority]) is not None


def test_row_is_republished_when_its_task_is_lost(
    isolated_relays: Any, server: RedisServer, rows: Any, connection: Connection
) -> None:
    rows.add()
    running = isolated_relays.start(republish_seconds=0.5)
    wait_until(lambda: rows.count_published() == 1)

    consume(server)

    wait_until(lambda: count_queued(server) == 1)
    wait_until(lambda: sum(s.republished for s in running.signals if isinstance(s, Published)) == 1)


@pytest.mark.parametrize(("silent_seconds", "published"), [(50, 1), (10, 0)])
def test_tasks_prefetched_by_killed_worker_are_republished(
    isolated_relays: Any, server: RedisServer, rows: Any, connection: Connection, silent_seconds: int, published: int
) -> None:
    rows.add()
    isolated_relays.once()
    consume(server)
    age_published_rows(server, connection, 60)
    record_heartbeat(connection, "worker", "idle")
    connection.execute("UPDATE outbox_processes SET progress_at = now() - make_interval(secs => %s)", [silent_seconds])

    assert isolated_relays.once() == published


@pytest.mark.parametrize(("lost_seconds", "published"), [(50, 1), (100, 0)])
def test_tasks_lost_in_worker_disconnect_are_republished(
    isolated_relays: Any, server: RedisServer, rows: Any, connection: Connection, lost_seconds: int, published: int
) -> None:
    rows.add()
    isolated_relays.once()
    consume(server)
    age_published_rows(server, connection, 60)
    record_heartbeat(connection, "worker", "idle", {BROKER_LOST: lost_seconds})

    assert isolated_relays.once() == published


def test_queued_backlog_is_not_republished(
    isolated_relays: Any, server: RedisServer, rows: Any, connection: Connection
) -> None:
    rows.add(50)
    isolated_relays.once(relay_ids_per_task=1)
    connection.execute("UPDATE email_messages SET due_at = now() - interval '1 hour'")
    age_published_rows(server, connection, 3600)

    for _ in range(3):
        assert isolated_relays.once(republish_seconds=60) == 0
    assert count_queued(server) == 50


def test_lost_task_is_detected_during_backlog(
    isolated_relays: Any, server: RedisServer, rows: Any, connection: Connection
) -> None:
    (gone,) = rows.add()
    isolated_relays.once()
    consume(server)
    age_published_rows(server, connection, 3600)
    rows.add(5)
    isolated_relays.once(relay_ids_per_task=1, republish_seconds=86400)
    age_published_rows(server, connection, 1800)

    assert isolated_relays.once(republish_seconds=60) == 1
    assert rows.value("SELECT count(*) FROM email_messages WHERE published_at > now() - interval '1 minute'") == 1
    assert rows.value("SELECT id FROM email_messages ORDER BY published_at DESC LIMIT 1") == gone


def age_published_rows(server: RedisServer, connection: Connection, seconds: int) -> None:
    """Backdate the published rows and the queued tasks by ``seconds``."""
    connection.execute(
        """UPDATE email_messages SET published_at = published_at - make_interval(secs => %(s)s),
            due_at = due_at - make_interval(secs => %(s)s)""",
        {"s": seconds},
    )
    with redis.Redis.from_url(server.url) as client:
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
    isolated_relays: Any, server: RedisServer, rows: Any, connection: Connection, foreign: bytes
) -> None:
    rows.add()
    isolated_relays.once()
    age_published_rows(server, connection, 3600)
    consume(server)
    with redis.Redis.from_url(server.url) as client:
        client.rpush(QUEUES[Priority.NORMAL], foreign)

        assert isolated_relays.once(republish_seconds=60) == 0
        client.delete(QUEUES[Priority.NORMAL])
    assert isolated_relays.once(republish_seconds=60) == 1


def test_repair_skips_row_being_claimed(
    isolated_relays: Any, server: RedisServer, rows: Any, connection: Connection
) -> None:
    first, second = rows.add(2)
    isolated_relays.once()
    assert transitions.claim(connection, MAIL, first, provider="memory")
    with redis.Redis.from_url(server.url) as client:
        client.flushall()

    assert isolated_relays.once() == 1
    assert rows.column("status", first) == "SENDING"
    assert rows.column("published_at", second) is not None
