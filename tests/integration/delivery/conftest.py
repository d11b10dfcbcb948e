"""Fixtures for testing delivery with a real database and a scripted provider."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, fields, replace
from pathlib import Path
from typing import Any, NamedTuple
from uuid import UUID

import psycopg
import pytest
import redis
from psycopg.rows import dict_row

from outbox_mail import enqueue
from outbox_mail.constants import Priority
from outbox_mail.mail.attachments.stores import AttachmentStores
from outbox_mail.mail.channel import MailChannel
from outbox_mail.mail.outbox import MAIL
from outbox_mail.mail.providers.base import Provider
from outbox_mail.mail.providers.capability_check import EmailSender
from outbox_mail.mail.providers.memory import MemoryProvider
from outbox_mail.mail.providers.registry import provider_from_url
from outbox_mail.mail.routes import ProviderRoutes
from outbox_mail.mail.templates import Templates
from outbox_mail.outbox import relay_queries
from outbox_mail.outbox.db.pool import Database
from outbox_mail.outbox.deliver import thread_pool
from outbox_mail.outbox.deliver.circuit_breakers import CircuitBreakers
from outbox_mail.outbox.deliver.delivery import DeliveryPipeline
from outbox_mail.outbox.deliver.dispatch import Dispatcher
from outbox_mail.outbox.deliver.retry import RetryPolicy
from outbox_mail.outbox.deliver.thread_pool import DeliveryThreadPool
from outbox_mail.outbox.holds import circuit_breaker
from outbox_mail.outbox.limits.rate_limit_store import FULL_SHARE, LocalRateLimitStore
from outbox_mail.outbox.limits.rate_limiter import RateLimiter
from outbox_mail.outbox.limits.rate_limits import RateLimits
from outbox_mail.outbox.policy.model import ProbePolicy
from outbox_mail.outbox.signals import Signal, Signals
from outbox_mail.testing.sink import Sink
from tests.support.circuits import age_failures
from tests.support.holds import release_ended_holds
from tests.support.limiters import NoLimits


class MessageState(NamedTuple):
    """A message's status, with the numbers of its failed attempts and of its claims."""

    status: str
    attempts: int
    claims: int


SENT_AT_ONCE = MessageState("SENT", attempts=0, claims=1)
UNCLAIMED = MessageState("PENDING", attempts=0, claims=0)
RELEASED = MessageState("PENDING", attempts=0, claims=1)


@dataclass
class DeliveryHarness:
    """A ``DeliveryPipeline`` with its database connection, provider, templates and recorded signals."""

    connection: psycopg.Connection[Any]
    provider: MemoryProvider
    delivery: DeliveryPipeline
    signals: list[Signal]
    folder: Path

    def enqueue(self, **message: Any) -> UUID:
        message.setdefault("to", "ayse@example.com")
        message.setdefault("template", "HELLO")
        return enqueue(self.connection, **message)

    def deliver(self, *ids: UUID) -> None:
        """Deliver the messages as a single-threaded worker would."""
        waiting = deque(ids)
        while waiting:
            after = self.delivery.deliver(waiting.popleft())
            if after.next_in_order:
                _, next_id = after.next_in_order
                waiting.appendleft(next_id)

    def configure_channel(self, **changes: Any) -> None:
        """Replace attributes of the mail channel."""
        self.delivery = replace(self.delivery, channel=replace(self.delivery.channel, **changes))

    def deliver_healthy_email(self) -> None:
        """Deliver another email successfully, so that the next failure is not attributed to the provider."""
        other = self.enqueue(to="other@example.com")
        self.deliver(other)
        assert self.fetch_row(other)["status"] == "SENT"

    def fetch_row(self, id_: UUID) -> dict[str, Any]:
        with self.connection.cursor(row_factory=dict_row) as cursor:
            found = cursor.execute("SELECT * FROM email_messages WHERE id = %s", (id_,)).fetchone()
        assert found is not None
        return found

    def make_all_due(self) -> None:
        self.connection.execute("UPDATE email_messages SET due_at = now() WHERE status = 'PENDING'")

    def use_provider(self, provider: Provider) -> None:
        """Switch to a single provider with the default retry and probe policies."""
        breakers = CircuitBreakers(self.delivery.database, MAIL, self.delivery.signals, ProbePolicy(), failures=5)
        routes = ProviderRoutes((provider.name,))
        dispatch = replace(
            self.delivery.dispatch, providers={provider.name: provider}, routes=routes, breakers=breakers
        )
        self.delivery = replace(self.delivery, dispatch=dispatch, retry_policy=RetryPolicy())

    def use_limits(
        self, limits: RateLimits, routes: ProviderRoutes | None = None, store: LocalRateLimitStore | None = None
    ) -> None:
        """Deliver under ``limits`` from now on. With ``routes``, each of their providers is a new memory provider."""
        dispatch = replace(self.delivery.dispatch, limiter=RateLimiter(limits, store or LocalRateLimitStore()))
        if routes is not None:
            dispatch = replace(dispatch, providers={name: MemoryProvider() for name in routes.providers}, routes=routes)
        self.delivery = replace(self.delivery, dispatch=dispatch)

    def fetch_states(self, *ids: UUID) -> list[MessageState]:
        """Return each message's status, attempt count and claim count."""
        return [MessageState(row["status"], row["attempt_count"], row["claims"]) for row in map(self.fetch_row, ids)]

    def run_relay_round(self, room: int = 100) -> int:
        """Run one relay round, deliver its messages and return how many were due."""
        circuit_breaker.release_due_probes(self.connection, MAIL)
        release_ended_holds(self.connection, MAIL)
        with self.connection.transaction():
            taken = relay_queries.take_due_rows(
                self.connection,
                MAIL,
                {Priority.NORMAL: room},
                limit=room,
                provider=self.delivery.dispatch.only_provider_name,
            )
        self.deliver(*(UUID(row.id) for row in taken.rows))
        return taken.total

    def advance_time(self) -> float:
        """Skip to the next retry or probe, and return the number of seconds skipped."""
        [(seconds,)] = self.connection.execute(
            """SELECT greatest(0, extract(epoch FROM min(moment) - now()))::float8 FROM (
                SELECT due_at FROM email_messages WHERE status = 'PENDING' AND hold_id IS NULL
                UNION ALL SELECT probe_at FROM outbox_holds WHERE kind = 'breaker' AND until IS NULL) waits (moment)
                WHERE moment > now()"""
        ).fetchall()
        for table, columns, condition in (
            ("email_messages", ("due_at",), "status = 'PENDING' AND hold_id IS NULL"),
            ("email_messages", ("sent_at",), "status = 'SENT'"),
            ("email_attempts", ("failed_at",), "true"),
            ("outbox_holds", ("probe_at", "early_probe_at", "created_at", "until"), "true"),
        ):
            moved = ", ".join(f"{column} = {column} - make_interval(secs => %(seconds)s)" for column in columns)
            self.connection.execute(f"UPDATE {table} SET {moved} WHERE {condition}", {"seconds": seconds or 0})
        age_failures(self.connection, MAIL, seconds or 0)
        return float(seconds or 0)

    def list_signal_names(self) -> list[str]:
        return [type(signal).__name__ for signal in self.signals]

    def write_template(self, name: str, *, body: str = "Hello {{ name }}", manifest: str = "") -> None:
        folder = self.folder / name
        folder.mkdir(exist_ok=True)
        (folder / "subject.txt").write_text("Hello")
        (folder / "body.txt").write_text(body)
        if manifest:
            (folder / "template.toml").write_text(manifest)


def make_delivery(url: str, provider: Provider, folder: Path, signals: Signals, **changes: Any) -> DeliveryPipeline:
    database = Database(url, signals, process="test", pool_size=4, timeout_seconds=60)
    # No probe becomes due until a test moves its time.
    probes = ProbePolicy(first_seconds=1000, longest_seconds=4000)
    breakers = CircuitBreakers(database, MAIL, signals, probes, failures=3)
    routes = ProviderRoutes((provider.name,))
    mail: dict[str, Any] = {
        "templates": Templates([folder]),
        "stores": AttachmentStores((f"file://{folder.parent}/files",), max_file_bytes=1000, max_mail_bytes=2000),
        "default_sender": "Shop <shop@example.com>",
        "message_id_domain": "mail.example.com",
        "load_seconds": 60.0,
        "database": database,
    }
    parts: dict[str, Any] = {
        "database": database,
        "dispatch": Dispatcher({provider.name: provider}, routes, breakers, NoLimits(), sender=EmailSender()),
        "retry_policy": RetryPolicy(max_attempts=3, schedule_seconds=(30.0, 120.0), jitter=0.2),
        "signals": signals,
        "deadline_seconds": 60.0,
        "send_within_seconds": 108.0,
    }
    for name, value in changes.items():
        (mail if name in {field.name for field in fields(MailChannel)} else parts)[name] = value
    return DeliveryPipeline(channel=MailChannel(**mail), **parts)


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """The template folder; ``files`` beside it is the attachment store."""
    (tmp_path / "files").mkdir()
    folder = tmp_path / "templates"
    folder.mkdir()
    return folder


@pytest.fixture
def harness(database_url: str, connection: psycopg.Connection[Any], folder: Path) -> Iterator[DeliveryHarness]:
    """A harness with a HELLO template that has no required parameters."""
    said: list[Signal] = []
    signals = Signals()
    signals.subscribe(said.append)
    provider = MemoryProvider()
    made = DeliveryHarness(connection, provider, make_delivery(database_url, provider, folder, signals), said, folder)
    made.write_template("HELLO", body="Hello {{ name | default('you') }}")
    yield made
    made.delivery.database.close()


@pytest.fixture
def smtp_server(harness: DeliveryHarness) -> Iterator[Sink]:
    """An SMTP server that requires a login, and that the harness delivers to."""
    with Sink() as sink:
        sink.behaviour.credentials = ("shop", "secret")
        provider = provider_from_url(f"smtp://shop:secret@127.0.0.1:{sink.port}?tls=none")
        harness.use_provider(provider)
        yield sink
        provider.close()


@pytest.fixture
def start(monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., DeliveryThreadPool]]:
    """A factory for thread pools that are shut down after the test. By default, no message is parked for its age."""
    made: list[DeliveryThreadPool] = []

    def make(number: int, *, max_wait_seconds: float = 3600, **options: float) -> DeliveryThreadPool:
        monkeypatch.setattr(thread_pool, "_MAX_WAIT_SECONDS", max_wait_seconds)
        made.append(DeliveryThreadPool(number, **{"timeout_seconds": 60, "hangs_after_seconds": 60} | options))
        return made[-1]

    yield make
    for pool in made:
        pool.shutdown()
        pool.wait_for_deliveries()


@pytest.fixture
def connect_store(redis_url: str, monkeypatch: pytest.MonkeyPatch) -> Callable[[], LocalRateLimitStore]:
    """A factory for the rate-limit stores of workers that share one Redis server."""
    monkeypatch.setenv("OUTBOX_MAIL_DATABASE_URL", "postgresql://x@127.0.0.1:1/x")  # Importing ``tasks`` reads it.
    from tasks.rate_limit_store import RedisRateLimitStore

    def connect() -> redis.Redis:
        return redis.Redis.from_url(redis_url, socket_timeout=60, socket_connect_timeout=60)

    return lambda: RedisRateLimitStore(connect, lambda _: FULL_SHARE, lease_seconds=3600)
