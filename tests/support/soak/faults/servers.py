"""PostgreSQL, Redis and network faults."""

import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Final, Literal

import psycopg

from outbox_mail.embedded import PostgresServer, RedisServer
from tests.support.soak.cluster import Cluster
from tests.support.soak.configuration import LEASE_SECONDS, MAX_IN_FLIGHT
from tests.support.soak.faults.base import define_fault, without_urgent_limit
from tests.support.soak.urgent_checks import FAILING_WORKER_LIMIT_SECONDS

_EXHAUST_SECONDS: Final = 1.0
_SLOW_SECONDS: Final = 0.1
_TRAFFIC_WAIT_SECONDS: Final = 2.0


@contextmanager
def _flush_broker(cluster: Cluster) -> Iterator[None]:
    cluster.redis.command("FLUSHALL")
    yield


@contextmanager
def _restart(cluster: Cluster, *, server: Literal["redis", "postgres"]) -> Iterator[None]:
    killed: RedisServer | PostgresServer = getattr(cluster, server)
    killed.kill()
    try:
        yield
    finally:
        killed.start()


@contextmanager
def _exhaust_broker_memory(cluster: Cluster) -> Iterator[None]:
    cluster.redis.command("CONFIG", "SET", "maxmemory-policy", "noeviction")
    cluster.redis.command("CONFIG", "SET", "maxmemory", "1mb")
    try:
        yield
    finally:
        cluster.redis.command("CONFIG", "SET", "maxmemory", "0")


_TERMINATE: Final = (
    "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = current_database()"
    " AND pid <> pg_backend_pid()"
)


@contextmanager
def _terminate_connections(cluster: Cluster) -> Iterator[None]:
    for _ in range(3):
        cluster.query(_TERMINATE)
        time.sleep(0.3)  # let some reconnect before the next round
    yield
    cluster.query(_TERMINATE)


@contextmanager
def _exhaust_connections(cluster: Cluster) -> Iterator[None]:
    """Occupy every connection slot, including the reserved ones."""
    with ExitStack() as stack:
        first = stack.enter_context(psycopg.connect(cluster.postgres.url, autocommit=True))
        first.execute(_TERMINATE)
        ends_at = time.monotonic() + _EXHAUST_SECONDS
        while time.monotonic() < ends_at:
            with suppress(psycopg.OperationalError):
                while True:
                    stack.enter_context(psycopg.connect(cluster.postgres.url, autocommit=True))
            # Evict the processes that reconnected first.
            first.execute(
                "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name LIKE 'outbox-mail%'"
            )
            time.sleep(0.05)
        yield


@contextmanager
def _make_read_only(cluster: Cluster) -> Iterator[None]:
    """Reject every write, as a managed server does when its disk is full."""
    # The producers cannot write either, so give the workers ids to fail on.
    cluster.emails.enqueue_backlog()
    with suppress(TimeoutError):  # a concurrent fault may block all email
        cluster.wait_for_sending(_TRAFFIC_WAIT_SECONDS)
    with psycopg.connect(cluster.postgres.url, autocommit=True) as connection:
        connection.execute("ALTER SYSTEM SET default_transaction_read_only = on")
        connection.execute("SELECT pg_reload_conf()")
        try:
            yield
        finally:
            connection.execute("ALTER SYSTEM RESET default_transaction_read_only")
            connection.execute("SELECT pg_reload_conf()")


@contextmanager
def _hold_snapshot(cluster: Cluster) -> Iterator[None]:
    """Keep an old snapshot open, as a report or a backup does."""
    with psycopg.connect(cluster.postgres.url) as reader:
        reader.isolation_level = psycopg.IsolationLevel.REPEATABLE_READ
        before = reader.execute("SELECT count(*) FROM email_messages").fetchone()
        yield
        if reader.execute("SELECT count(*) FROM email_messages").fetchone() != before:
            raise AssertionError("the reader's snapshot was not held")


@contextmanager
def disrupt_network(cluster: Cluster, *, server: str, mode: str) -> Iterator[None]:
    """Disrupt the network between all processes and one server."""
    with suppress(TimeoutError, psycopg.OperationalError):  # a concurrent fault may block all email
        cluster.wait_for_sending(_TRAFFIC_WAIT_SECONDS)
    proxies = cluster.get_proxies(server)
    for proxy in proxies:
        if mode == "slow":
            proxy.slow(_SLOW_SECONDS)
        else:
            {"cut": proxy.cut, "refuse": proxy.refuse, "stall": proxy.stall}[mode]()
    try:
        yield
    finally:
        for proxy in proxies:
            if mode == "cut":
                proxy.cut()
            proxy.heal()


# The Python consumer's database is on the same server, so its events may lose attempts.
READ_ONLY_FAULT: Final = define_fault(
    "PostgreSQL read-only",
    _make_read_only,
    MAX_IN_FLIGHT,
    LEASE_SECONDS + 2.0,
    costs_attempts=True,
    urgent_limit_seconds=None,
)
SERVER_FAULTS: Final = (
    # The broker keeps working, and the rule that recovers ids from a failing worker also recovers these.
    define_fault("Redis flushed", _flush_broker, urgent_limit_seconds=FAILING_WORKER_LIMIT_SECONDS),
    *without_urgent_limit(
        define_fault("Redis restarted without its data", _restart, server="redis"),
        define_fault("Redis out of memory", _exhaust_broker_memory),
        define_fault("Redis connections cut", disrupt_network, server="redis", mode="cut"),
        define_fault("Redis unreachable", disrupt_network, server="redis", mode="refuse"),
        define_fault("Redis half-open", disrupt_network, server="redis", mode="stall"),
        define_fault("Redis slow", disrupt_network, server="redis", mode="slow"),
        define_fault("PostgreSQL killed and recovered", _restart, MAX_IN_FLIGHT, server="postgres"),
        define_fault("PostgreSQL connections terminated", _terminate_connections),
        define_fault("PostgreSQL out of connections", _exhaust_connections, MAX_IN_FLIGHT),
        define_fault("PostgreSQL connections cut", disrupt_network, 2 * MAX_IN_FLIGHT, server="postgres", mode="cut"),
        define_fault("PostgreSQL half-open", disrupt_network, MAX_IN_FLIGHT, server="postgres", mode="stall"),
        define_fault("PostgreSQL slow", disrupt_network, server="postgres", mode="slow"),
    ),
    define_fault("PostgreSQL with a long transaction", _hold_snapshot),
)
