"""Measure how many emails per second one PostgreSQL carries, and whether more relays and workers wait for locks.

The real relay loop and the workers' real statements run on a durable PostgreSQL. Nothing is rendered or sent. Two
workloads bound real traffic. In ``batched``, one ``enqueue_many`` creates a backlog that workers take in batches. In
``single``, producers commit one email at a time while workers claim and record each on its own.

The drivers share the cores with PostgreSQL, so the measured rates are lower bounds. ``per_core`` is the rate that one
core's worth of PostgreSQL's CPU time pays for, including the search index, retention and VACUUM.
"""

import statistics
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, NamedTuple

import psycopg
import redis
from pydantic import SecretStr

from benchmarks import service
from benchmarks.ceiling_drivers import BATCH_SIZE_KEY, SENT_KEY
from benchmarks.contenders import build_message_requests
from benchmarks.harness import AtMost, Target, build_parser, compute_median_ratio, report
from benchmarks.infrastructure import Testbed, start_testbed
from benchmarks.process_stats import cpu_seconds
from benchmarks.version_comparison import MAX_COST, MIN_RATE, Version, prepare_versions, report_comparison
from outbox_mail import enqueue, enqueue_many
from outbox_mail.mail.attachments.stores import AttachmentStores
from outbox_mail.outbox.db.pool import Database
from outbox_mail.outbox.signals import Signals
from outbox_mail.runtime.periodic_jobs import PeriodicJobs
from outbox_mail.settings import Settings
from outbox_mail.testing.waiting import wait_until


class Workload(NamedTuple):
    """The emails of one round, and how many of them a worker handles in one statement."""

    name: str
    mails: int
    batch_size: int


# While one half of a worker's 48 threads waits for a group commit, the other half forms the next.
BATCHED: Final = Workload("batched", mails=10_000, batch_size=24)
SINGLE: Final = Workload("single", mails=2000, batch_size=1)
ROUNDS: Final = 3
PRODUCERS: Final = 4
MANY_RELAYS: Final = 3
MANY_WORKERS: Final = 8
TARGETS: Final = {
    "batched_many_lock_percent": AtMost(1),
    "batched_many_lwlock_percent": AtMost(5),
    "single_many_lock_percent": AtMost(1),
    "single_many_lwlock_percent": AtMost(5),
}
_SAMPLE_SECONDS: Final = 0.01
_WAITS_SQL: Final = r"""
    SELECT coalesce(wait_event_type || ':' || wait_event, 'CPU')
        || CASE WHEN wait_event_type = 'Lock' THEN concat(':', substring(query, '(?:UPDATE|INTO) (\w+)')) ELSE '' END
    FROM pg_stat_activity
    WHERE state = 'active' AND backend_type = 'client backend' AND pid <> pg_backend_pid()"""
_WAL_FLUSH_WAIT: Final = "LWLock:WALWrite"
"""A commit waits here while another flushes the WAL for both, so this is a wait for the disk."""


@dataclass(frozen=True)
class Cost:
    """PostgreSQL's work per email, and the number of samples in which an active session had each wait event."""

    rate: float
    cpu_ms: float
    wal_bytes: float
    waits: Counter[str]


@dataclass(frozen=True)
class Installation:
    """A database with its running relays and workers."""

    testbed: Testbed
    connection: psycopg.Connection[Any]
    client: redis.Redis

    def measure(self, work: Callable[[], object], mails: int) -> Cost:
        """Call ``work`` while sampling the wait events. The sampling session's CPU time is not counted."""
        waits: Counter[str] = Counter()
        cpu_before, wal_before, started_at = self._read_cpu_seconds(), self._read_wal_bytes(), time.perf_counter()
        with ThreadPoolExecutor(1) as pool:
            working = pool.submit(work)
            while not working.done():
                waits.update(event for (event,) in self.connection.execute(_WAITS_SQL))
                time.sleep(_SAMPLE_SECONDS)
            working.result()
        return Cost(
            rate=mails / (time.perf_counter() - started_at),
            cpu_ms=1000 * (self._read_cpu_seconds() - cpu_before) / mails,
            wal_bytes=(self._read_wal_bytes() - wal_before) / mails,
            waits=waits,
        )

    def deliver(self, workload: Workload) -> None:
        """Enqueue the workload's emails and wait until all are SENT."""
        self.client.mset({BATCH_SIZE_KEY: workload.batch_size, SENT_KEY: 0})
        if workload.batch_size == 1:
            shares = [len(range(first, workload.mails, PRODUCERS)) for first in range(PRODUCERS)]
            with ThreadPoolExecutor(PRODUCERS) as pool:
                list(pool.map(self._enqueue_one_by_one, shares))
        else:
            with psycopg.connect(self.testbed.postgres.url) as connection:
                enqueue_many(connection, build_message_requests(workload.mails))
        wait_until(lambda: int(self.client.get(SENT_KEY) or 0) == workload.mails, 120, "all SENT", every_seconds=0.01)

    def warm_up(self, workload: Workload) -> None:
        """Give the planner the statistics of a table in use."""
        self.deliver(workload)
        self.connection.execute("ANALYZE")

    def _enqueue_one_by_one(self, mails: int) -> None:
        with psycopg.connect(self.testbed.postgres.url) as connection:
            for request in build_message_requests(mails):
                enqueue(connection, **request)
                connection.commit()

    def _read_cpu_seconds(self) -> float:
        return cpu_seconds([self.testbed.postgres.pid]) - cpu_seconds([self.connection.info.backend_pid])

    def _read_wal_bytes(self) -> float:
        [(position,)] = self.connection.execute("SELECT pg_current_wal_insert_lsn() - '0/0'").fetchall()
        return float(position)


@contextmanager
def start_installation(*, relays: int, workers: int, version: Version | None = None) -> Iterator[Installation]:
    """Start the servers and drivers, and wait until every driver has sent a heartbeat."""
    with (
        start_testbed(migrated=version is None) as testbed,
        psycopg.connect(testbed.postgres.url, autocommit=True) as connection,
        redis.Redis.from_url(testbed.broker.url) as client,
        ExitStack() as running,
    ):
        environment = testbed.environment()
        if version is not None:
            environment |= version.environment
            version.migrate(environment)
        roles = ["relay"] * relays + ["worker"] * workers
        for role in roles:
            command = [sys.executable, "-m", "benchmarks.ceiling_drivers", role]
            running.enter_context(testbed.running(command, environment))
        count_sql = "SELECT count(*) FROM outbox_processes"
        wait_until(lambda: connection.execute(count_sql).fetchone() == (len(roles),), 60, "the drivers")
        yield Installation(testbed, connection, client)


def measure_periodic_jobs(workload: Workload) -> dict[str, Cost]:
    """Return the cost of indexing sent emails for search, of deleting them, and of a VACUUM before and after that."""
    with start_installation(relays=1, workers=1) as installation, ExitStack() as opened:
        installation.deliver(workload)
        url, signals = installation.testbed.postgres.url, Signals()
        settings = Settings(database_url=SecretStr(url), templates=(str(service.MAIL),), retention_sent_days=1e-9)
        database = Database(url, signals, process="beat", pool_size=1, timeout_seconds=60)
        opened.callback(database.close)
        jobs = PeriodicJobs(settings, database, AttachmentStores(()), signals, wait=lambda _seconds: False)

        def vacuum() -> None:
            with psycopg.connect(url, autocommit=True) as connection:
                connection.execute("VACUUM (ANALYZE) email_messages, email_search")

        def index() -> None:
            jobs.fill_search()
            assert installation.connection.execute("SELECT count(*) FROM email_search").fetchone() == (workload.mails,)

        def delete() -> None:
            assert jobs.apply_email_retention() == {"emails_removed": workload.mails}
            vacuum()

        steps = {"vacuum": vacuum, "search": index, "retention": delete}
        return {name: installation.measure(step, workload.mails) for name, step in steps.items()}


def compute_wait_percent(waits: Counter[str], wait_type: str) -> float:
    """Return the percentage of samples with a wait event of the given type, except waits for the WAL flush."""
    events = [event for event in waits if event.startswith(f"{wait_type}:") and event != _WAL_FLUSH_WAIT]
    return 100 * sum(waits[event] for event in events) / max(1, waits.total())


def summarize_rounds(name: str, rounds: list[Cost], periodic_cpu_ms: float) -> dict[str, float]:
    """Print the wait events of all rounds, and return their shares and the median costs."""
    waits = sum((cost.waits for cost in rounds), Counter[str]())
    print(f"{name}, {waits.total()} samples: {', '.join(f'{event} {count}' for event, count in waits.most_common())}")
    cpu_ms = statistics.median(cost.cpu_ms for cost in rounds)
    return {
        f"{name}_per_second": statistics.median(cost.rate for cost in rounds),
        f"{name}_cpu_ms": cpu_ms,
        f"{name}_wal_bytes": statistics.median(cost.wal_bytes for cost in rounds),
        f"{name}_per_core": 1000 / (cpu_ms + periodic_cpu_ms),
        f"{name}_lock_percent": compute_wait_percent(waits, "Lock"),
        f"{name}_lwlock_percent": compute_wait_percent(waits, "LWLock"),
    }


def compare_with_commit(commit: str, batched: Workload, single: Workload, rounds: int) -> dict[str, float]:
    """Alternate between two versions, and return the working tree's rates and CPU times relative to the commit's."""
    figures = {}
    for size, relays, workers in (("one", 1, 1), ("many", MANY_RELAYS, MANY_WORKERS)):
        with prepare_versions(commit) as versions, ExitStack() as running:
            installations = [
                running.enter_context(start_installation(relays=relays, workers=workers, version=version))
                for version in versions
            ]
            for version, installation in zip(versions, installations, strict=True):
                version.check_imports(uses_celery=False)
                installation.warm_up(batched)
            for workload in (batched, single):
                pairs = [
                    [each.measure(partial(each.deliver, workload), workload.mails) for each in installations]
                    for _ in range(rounds)
                ]
                name = f"{workload.name}_{size}"
                figures[f"{name}_vs_commit"] = compute_median_ratio([(a.rate, b.rate) for a, b in pairs])
                figures[f"{name}_cpu_vs_commit"] = compute_median_ratio([(a.cpu_ms, b.cpu_ms) for a, b in pairs])
    return figures


def main(arguments: list[str] | None = None) -> int:
    """Run the benchmark, and return its exit code."""
    options = build_parser("ceiling", "Measure PostgreSQL's throughput and lock contention.")
    options.add_argument("--scale", type=float, default=1.0, help="size factor of a round; below 1 for a quick run")
    options.add_argument("--rounds", type=int, default=ROUNDS)
    options.add_argument("--against", metavar="COMMIT", help="only compare the working tree with this commit")
    args = options.parse_args(arguments)
    batched, single = (each._replace(mails=max(1, round(each.mails * args.scale))) for each in (BATCHED, SINGLE))
    full_size = args.scale >= 1 and args.rounds >= ROUNDS
    if args.against is not None:
        compare = partial(compare_with_commit, args.against, batched, single, args.rounds)
        limits: dict[str, Target] = {}
        for name in ("batched_one", "batched_many", "single_one", "single_many"):
            limits |= {f"{name}_vs_commit": MIN_RATE, f"{name}_cpu_vs_commit": MAX_COST}
        return report_comparison("ceiling", compare, limits, as_json=args.json, full_size=full_size)

    periodic = measure_periodic_jobs(batched)
    rounds: defaultdict[str, list[Cost]] = defaultdict(list)
    with (
        start_installation(relays=1, workers=1) as one,
        start_installation(relays=MANY_RELAYS, workers=MANY_WORKERS) as many,
    ):
        installations = {"one": one, "many": many}
        for installation in installations.values():
            installation.warm_up(batched)
        for _ in range(args.rounds):
            for workload in (batched, single):
                for name, installation in installations.items():
                    cost = installation.measure(partial(installation.deliver, workload), workload.mails)
                    rounds[f"{workload.name}_{name}"].append(cost)

    figures = {"search_per_second": periodic["search"].rate}
    for name, cost in periodic.items():
        figures[f"{name}_cpu_ms"] = cost.cpu_ms
        figures[f"{name}_wal_bytes"] = cost.wal_bytes
    for name, costs in rounds.items():
        figures |= summarize_rounds(name, costs, sum(cost.cpu_ms for cost in periodic.values()))
    for workload in (batched, single):
        pairs = zip(rounds[f"{workload.name}_many"], rounds[f"{workload.name}_one"], strict=True)
        figures[f"{workload.name}_many_vs_one"] = compute_median_ratio([(a.rate, b.rate) for a, b in pairs])
    return report("ceiling", figures, TARGETS, as_json=args.json, full_size=full_size)


if __name__ == "__main__":
    sys.exit(main())
