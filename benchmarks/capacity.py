"""Measure the commits, WAL, disk space, Redis commands and CPU time per email, for different numbers of workers.

This benchmark has no targets. As in ``send``, the service drains a backlog into an SMTP sink at default settings, on
a durable PostgreSQL. WAL is counted separately for enqueueing and delivery.
"""

import statistics
import sys
import time
from contextlib import ExitStack
from typing import Any, Final

import psycopg
import redis

from benchmarks import contenders, service
from benchmarks.harness import build_parser, report
from benchmarks.infrastructure import Testbed, start_testbed
from benchmarks.process_stats import cpu_seconds, pss_bytes
from outbox_mail.mail.search.indexer import update_search_index
from outbox_mail.testing.waiting import wait_until

MAILS: Final = 10_000
ROUNDS: Final = 2

Reading = dict[str, float]


def measure_costs(testbed: Testbed, workers: int, mails: int) -> Reading:
    """Drain a backlog and return each component's cost per email, ignoring the first tenth."""
    contender = contenders.service(workers=workers)
    with (
        ExitStack() as running,
        psycopg.connect(testbed.postgres.url, autocommit=True) as connection,
        redis.Redis.from_url(testbed.broker.url) as client,
        service.sink(testbed) as sink,
    ):
        environment = service.environment(testbed, sink.port, **contender.environment)
        connection.execute("CHECKPOINT")
        before = _wal_bytes(connection)
        contender.fill(testbed, environment, mails)
        enqueued = (_wal_bytes(connection) - before) / mails
        parts = {
            "workers": [running.enter_context(testbed.running(each, environment)).pid for each in contender.workers],
            "relay": [running.enter_context(testbed.running(each, environment)).pid for each in contender.more],
            "postgresql": [testbed.postgres.pid],
            "redis": [testbed.broker.pid],
        }

        def read() -> Reading:
            done = client.info("stats")["total_commands_processed"]
            cpu = {f"{name}_cpu_ms": 1000 * cpu_seconds(pids) for name, pids in parts.items()}
            return {
                "commits": _count_commits(connection),
                "wal_bytes": _wal_bytes(connection),
                "redis_commands": done,
            } | cpu

        wait_until(lambda: sink.journal.poll() >= mails // 10, 60, "the first tenth")
        began, first, start = time.perf_counter(), sink.journal.poll(), read()
        wait_until(lambda: sink.journal.poll() >= mails, 120, "the last mail", every_seconds=0.02)
        sent, seconds = mails - first, time.perf_counter() - began
        wait_until(lambda: contender.all_sent(connection, mails), 30, "all SENT", every_seconds=0.1)
        # PostgreSQL backends report their commit counts once a second.
        time.sleep(1.5)
        costs = {name: (value - start[name]) / sent for name, value in read().items()}
        memory = pss_bytes(parts["workers"]) / 1e6
    return {"mails_per_second": sent / seconds, "enqueue_wal_bytes": enqueued, **costs, "memory_mb": memory}


def measure_storage(connection: psycopg.Connection[Any], mails: int) -> Reading:
    """Return the cost per email of indexing it for search, and the disk space that it then uses without dead rows."""
    wal_before, started_at = _wal_bytes(connection), time.perf_counter()
    while _query_number(connection, "SELECT count(*) FROM email_search") < mails:
        update_search_index(connection, wait=lambda _seconds: False)
    search = {
        "search_ms": 1000 * (time.perf_counter() - started_at),
        "search_wal_bytes": _wal_bytes(connection) - wal_before,
    }
    connection.execute("VACUUM FULL email_messages, email_search")
    size_sql = "SELECT pg_total_relation_size('email_messages') + pg_total_relation_size('email_search')"
    totals = search | {"disk_bytes": _query_number(connection, size_sql)}
    return {name: total / mails for name, total in totals.items()}


def _wal_bytes(connection: psycopg.Connection[Any]) -> float:
    return _query_number(connection, "SELECT pg_wal_lsn_diff(pg_current_wal_insert_lsn(), '0/0')")


def _count_commits(connection: psycopg.Connection[Any]) -> float:
    return _query_number(connection, "SELECT xact_commit FROM pg_stat_database WHERE datname = current_database()")


def _query_number(connection: psycopg.Connection, sql: str) -> float:
    row = connection.execute(sql.encode()).fetchone()
    return float(row[0]) if row else 0.0


def main(arguments: list[str] | None = None) -> int:
    """Run the benchmark, and return its exit code."""
    options = build_parser("capacity", "Measure each component's cost per email.")
    options.add_argument("--mails", type=int, default=MAILS)
    options.add_argument("--workers", type=int, nargs="+", default=[1, 2])
    args = options.parse_args(arguments)
    readings: dict[int, list[Reading]] = {workers: [] for workers in args.workers}
    for _ in range(ROUNDS):
        for workers, taken in readings.items():
            with start_testbed() as testbed, psycopg.connect(testbed.postgres.url, autocommit=True) as connection:
                taken.append(measure_costs(testbed, workers, args.mails) | measure_storage(connection, args.mails))
    figures = {
        f"{workers}_{'worker' if workers == 1 else 'workers'}_{name}": statistics.median(each[name] for each in taken)
        for workers, taken in readings.items()
        for name in taken[0]
    }
    return report("capacity", figures, {}, as_json=args.json, full_size=args.mails >= MAILS)


if __name__ == "__main__":
    sys.exit(main())
