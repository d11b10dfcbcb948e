"""Fixtures that run relays against real servers and inspect the broker and the outbox."""

from __future__ import annotations

import base64
import json
import threading
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any
from uuid import UUID

import psycopg
import pytest
import redis
from celery import Celery
from psycopg.sql import SQL

from outbox_mail.constants import DELIVER_TASK, QUEUES, Priority
from outbox_mail.mail.outbox import MAIL
from outbox_mail.outbox.process_registry import THREADS
from outbox_mail.outbox.signals import Signal, Signals
from outbox_mail.settings import Settings
from relay.broker import ChannelConfig
from relay.loop import Relay
from relay.publisher import Publisher
from tests.support.emails import insert_emails


@dataclass
class BrokerInspector:
    """Reads the contents of the broker's queues."""

    client: Any

    def messages(self, priority: Priority = Priority.NORMAL) -> list[dict[str, Any]]:
        """Return the messages of a queue in consumption order."""
        return [json.loads(raw) for raw in reversed(self.client.lrange(QUEUES[priority], 0, -1))]

    def ids(self, priority: Priority = Priority.NORMAL) -> list[UUID]:
        return [UUID(id_) for message in self.messages(priority) for id_ in decode_ids(message)]

    def has(self, count: int) -> bool:
        """Return whether the normal-priority queue holds exactly ``count`` ids."""
        return len(self.ids()) == count

    def take(self, priority: Priority = Priority.NORMAL, *, tasks: int = 10_000) -> list[UUID]:
        """Remove tasks from a queue as a worker would, and return their ids."""
        messages = self.client.rpop(QUEUES[priority], tasks) or []
        return [UUID(id_) for raw in messages for id_ in decode_ids(json.loads(raw))]

    def all_ids(self) -> list[UUID]:
        return [id_ for priority in Priority for id_ in self.ids(priority)]


def decode_ids(message: dict[str, Any]) -> list[str]:
    """Decode the ids in a broker message as a worker would."""
    args, kwargs, _ = json.loads(base64.b64decode(message["body"]))
    assert kwargs == {}
    (ids,) = args
    assert isinstance(ids, list)
    return ids


@dataclass
class RunningRelay:
    """A relay in a thread."""

    relay: Relay
    signals: list[Signal]
    thread: threading.Thread
    errors: list[BaseException] = field(default_factory=list)

    def stop(self, seconds: float = 30) -> None:
        self.relay.stop()
        self.thread.join(seconds)
        assert not self.thread.is_alive(), "the relay did not leave"
        assert self.errors == []


class RelayFactory:
    """Creates relays that share one database and one broker."""

    def __init__(self, database_url: str, broker_url: str) -> None:
        self.database_url = database_url
        self.broker_url = broker_url
        self.feeds = [ChannelConfig(MAIL, DELIVER_TASK, QUEUES, "memory")]
        self.running: list[RunningRelay] = []

    def settings(self, **changed: Any) -> Settings:
        return Settings(
            **{
                "database_url": self.database_url,
                "broker_url": self.broker_url,
                "broker_timeout_seconds": 30,
                "relay_database_timeout_seconds": 30,
                "relay_backoff_max_seconds": 0.5,
                **changed,
            }
        )

    def make(self, **changed: Any) -> tuple[Relay, list[Signal]]:
        settings = self.settings(**changed)
        app = Celery("test-relay", broker=settings.broker_url.get_secret_value(), set_as_current=False)
        signals = Signals()
        seen: list[Signal] = []
        signals.subscribe(seen.append)
        publisher = Publisher(app, timeout_seconds=settings.broker_timeout_seconds)
        return Relay(settings, self.feeds, publisher, signals), seen

    def register_worker(self, threads: int, *, name: str = "worker", age_seconds: float = -3600) -> None:
        """Write a worker's heartbeat, which by default stays fresh. The relay sizes its queues for these threads."""
        with psycopg.connect(self.database_url) as connection:
            connection.execute(
                """INSERT INTO outbox_processes (name, kind, host, pid, details, progress_at)
                    VALUES (%s, 'worker', 'host', 1, %s, now() - make_interval(secs => %s))""",
                [name, json.dumps({THREADS: threads}), age_seconds],
            )

    def once(self, **changed: Any) -> int:
        relay, _ = self.make(**changed)
        return relay.run_once()

    def start(self, **changed: Any) -> RunningRelay:
        return self.run(*self.make(**changed))

    def run(self, relay: Relay, seen: list[Signal]) -> RunningRelay:
        errors: list[BaseException] = []

        def run() -> None:
            try:
                relay.run()
            except BaseException as error:  # noqa: BLE001 - the test looks at it
                errors.append(error)

        running = RunningRelay(relay, seen, threading.Thread(target=run, daemon=True), errors)
        running.thread.start()
        self.running.append(running)
        return running


@pytest.fixture
def relays(database_url: str, redis_url: str, broker: BrokerInspector) -> Iterator[RelayFactory]:
    """A relay factory. Its relays stop before ``broker`` closes, because their threads may use it."""
    made = RelayFactory(database_url, redis_url)
    yield made
    for running in made.running:
        running.stop()


@pytest.fixture
def broker(redis_url: str) -> Iterator[BrokerInspector]:
    with redis.Redis.from_url(redis_url) as client:
        yield BrokerInspector(client)


class OutboxRows:
    """Inserts and queries rows of the email outbox."""

    def __init__(self, connection: psycopg.Connection[Any]) -> None:
        self.connection = connection

    def add(self, count: int = 1, *, priority: Priority = Priority.NORMAL, **columns: Any) -> list[UUID]:
        """Insert rows and return their ids in due order. ``due_in`` and ``expires_in`` are seconds from now."""
        due_in = columns.pop("due_in", 0.0)
        expires_in = columns.pop("expires_in", None)
        due_at = SQL("now() + make_interval(secs => {}) - ({} - n) * interval '1 microsecond'").format(due_in, count)
        expires_at = None if expires_in is None else timedelta(seconds=expires_in)
        defaults = {"to": ["a@example.com"], "template": "T", "due_at": due_at, "expires_at": expires_at}
        return insert_emails(self.connection, count, priority=priority, **defaults | columns)

    def value(self, sql: str, parameters: Sequence[Any] = ()) -> Any:
        row = self.connection.execute(sql.encode(), parameters).fetchone()
        assert row is not None
        return row[0]

    def column(self, name: str, id_: UUID) -> Any:
        return self.value(f"SELECT {name} FROM email_messages WHERE id = %s", [id_])

    def count(self, condition: str = "true") -> int:
        count: int = self.value(f"SELECT count(*) FROM email_messages WHERE {condition}")
        return count

    def count_published(self) -> int:
        return self.count("published_at IS NOT NULL AND status = 'PENDING'")


@pytest.fixture
def rows(connection: psycopg.Connection[Any]) -> OutboxRows:
    return OutboxRows(connection)
