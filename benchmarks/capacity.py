"""What one mail costs each part of the service: commits, WAL, Redis commands, processor time; and what workers add.

For information: it has no targets. The way is that of ``send``: relay and workers with the settings' own defaults drain
a backlog into an SMTP sink, on a durable PostgreSQL. WAL is counted for enqueueing and for all that follows it.
"""

from __future__ import annotations

import statistics
import sys
import time
from contextlib import ExitStack
from typing import Any, Final

import psycopg
import redis

from benchmarks import contenders, service
from benchmarks.harness import parser, report
from benchmarks.infrastructure import Stage, stage
from benchmarks.process_stats import cpu_seconds, pss_bytes
from outbox_mail.testing.waiting import until

MAILS: Final = 5000
ROUNDS: Final = 2

Reading = dict[str, float]


def drained(made: Stage, workers: int, mails: int) -> Reading:
    """What each mail cost, by part, from the tenth part of the backlog to its end."""
    contender = contenders.service(workers=workers)
    with (
        ExitStack() as running,
        psycopg.connect(made.postgres.url, autocommit=True) as connection,
        redis.Redis.from_url(made.broker.url) as client,
        service.sink(made) as sink,
    ):
        environment = service.environment(made, sink.port)
        client.flushall()
        connection.execute("CHECKPOINT")
        before = _wal_bytes(connection)
        contender.fill(made, environment, mails)
        enqueued = (_wal_bytes(connection) - before) / mails
        parts = {
            "workers": [running.enter_context(made.running(each, environment)).pid for each in contender.workers],
            "relay": [running.enter_context(made.running(each, environment)).pid for each in contender.more],
            "postgresql": [made.postgres.pid],
            "redis": [made.broker.pid],
        }

        def read() -> Reading:
            done = client.info("stats")["total_commands_processed"]
            cpu = {f"{name}_cpu_ms": 1000 * cpu_seconds(pids) for name, pids in parts.items()}
            return {"commits": _commits(connection), "wal_bytes": _wal_bytes(connection), "redis_commands": done} | cpu

        until(lambda: sink.journal.look() >= mails // 10, 60, "the first tenth")
        began, first, start = time.perf_counter(), sink.journal.look(), read()
        until(lambda: sink.journal.look() >= mails, 120, "the last mail", every_seconds=0.02)
        sent, seconds = mails - first, time.perf_counter() - began
        until(lambda: contender.all_sent(connection, mails), 30, "all SENT", every_seconds=0.1)
        # PostgreSQL's processes tell of their commits once a second.
        time.sleep(1.5)
        costs = {name: (value - start[name]) / sent for name, value in read().items()}
        memory = pss_bytes(parts["workers"]) / workers / 1e6
    return {"mails_per_second": sent / seconds, "enqueue_wal_bytes": enqueued, **costs, "worker_mb": memory}


def _wal_bytes(connection: psycopg.Connection[Any]) -> float:
    return _number(connection, "SELECT pg_wal_lsn_diff(pg_current_wal_insert_lsn(), '0/0')")


def _commits(connection: psycopg.Connection[Any]) -> float:
    return _number(connection, "SELECT xact_commit FROM pg_stat_database WHERE datname = current_database()")


def _number(connection: psycopg.Connection, sql: str) -> float:
    row = connection.execute(sql.encode()).fetchone()
    return float(row[0]) if row else 0.0


def main(arguments: list[str] | None = None) -> int:
    """Run it; 0 when it ran at its full size."""
    options = parser("capacity", "What one mail costs each part, and what more workers bring.")
    options.add_argument("--mails", type=int, default=MAILS)
    options.add_argument("--workers", type=int, nargs="+", default=[1, 2])
    chosen = options.parse_args(arguments)
    readings: dict[int, list[Reading]] = {workers: [] for workers in chosen.workers}
    with stage() as made:
        for _ in range(ROUNDS):
            for workers, taken in readings.items():
                taken.append(drained(made, workers, chosen.mails))
    figures = {
        f"{workers}_{'worker' if workers == 1 else 'workers'}_{name}": statistics.median(each[name] for each in taken)
        for workers, taken in readings.items()
        for name in taken[0]
    }
    return report("capacity", figures, {}, as_json=chosen.json, full_size=chosen.mails >= MAILS)


if __name__ == "__main__":
    sys.exit(main())
