"""How long a mail takes: from commit to the broker, and from commit to the sink, against plain Celery's ``delay()``.

A mail's clock starts before the call: of ``commit()`` here, of ``delay()`` there. On the idle system the mails of both
take turns, each when the one before it has arrived and after a pause at random. Then the workers drain 100,000 bulk
rows, and urgent mails come in meanwhile.
"""

from __future__ import annotations

import math
import random
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from operator import itemgetter
from typing import Any, Final

import psycopg
import redis

from benchmarks import service
from benchmarks.harness import AtMost, Target, parser, report
from benchmarks.infrastructure import ROOT, Stage, end, peers_python, stage
from benchmarks.process_stats import stolen_seconds
from benchmarks.service import Journal
from outbox_mail import Priority, enqueue, enqueue_many
from outbox_mail.constants import QUEUES
from outbox_mail.mail.outbox import MAIL
from outbox_mail.outbox import transitions
from outbox_mail.outbox.records import Acceptance
from outbox_mail.testing.waiting import until

TARGETS: Final[Mapping[str, Target]] = {
    "idle_broker_p99_ms": AtMost(5),
    "idle_p50_vs_celery": AtMost(1.5),
    "idle_p99_vs_celery": AtMost(2),
    "urgent_p99_vs_idle": AtMost(3),
}
MAILS: Final = 500
BULK: Final = 100_000
POOLS: Final = (("solo", 1), ("threads", 2), ("prefork", 2))
"""What plain Celery may run on; the quickest of a few mails is measured."""
_TRIAL: Final = 40
_WARM: Final = 20
_BLOCK: Final = 20
_MORE_BLOCKS: Final = 75
"""A minute's worth."""
_ARRIVES_SECONDS: Final = 30.0

Connection = psycopg.Connection[Any]
Send = Callable[[str], float]
"""Asks for a mail to an address; returns when, in seconds since the epoch, it began to."""


def percentile(times: Sequence[float], share: float) -> float:
    """The smallest of ``times`` that at least ``share`` of them do not exceed."""
    return sorted(times)[max(0, math.ceil(share * len(times)) - 1)]


def described(name: str, times: Sequence[float]) -> str:
    """Median and tail, in milliseconds."""
    return f"{name}: p50 {1000 * statistics.median(times):.2f}, p99 {1000 * percentile(times, 0.99):.2f} ms"


def pause() -> None:
    """Long enough for everything to fall asleep, and never in step with anything."""
    time.sleep(random.uniform(0.02, 0.04))


def to_the_broker(connection: Connection, client: redis.Redis, mails: int) -> tuple[list[float], list[float]]:
    """Seconds from the call of ``commit()`` until it returns, and until somebody who waits for a message has it.

    The relay sleeps before. Limits in milliseconds say nothing of moments in which the host of a virtual machine takes
    its processors away, so of some more mails than asked for the least disturbed count.
    """
    for _ in range(_WARM):
        _to_the_broker(connection, client)
    wanted = math.ceil(mails / _BLOCK)
    blocks: list[tuple[float, list[tuple[float, float]]]] = []
    while sum(not stolen for stolen, _ in blocks) < wanted and len(blocks) < wanted + _MORE_BLOCKS:
        before = stolen_seconds()
        block = [_to_the_broker(connection, client) for _ in range(_BLOCK)]
        blocks.append((stolen_seconds() - before, block))
    if len(blocks) > wanted:
        print(f"the host took processors away: the quietest {wanted} of {len(blocks)} blocks of {_BLOCK} mails count")
        print(described("all of them, commit to broker", [arrived for _, block in blocks for _, arrived in block]))
    blocks.sort(key=itemgetter(0))
    counted = [each for _, block in blocks[:wanted] for each in block]
    return [committed for committed, _ in counted], [arrived for _, arrived in counted]


def _to_the_broker(connection: Connection, client: redis.Redis) -> tuple[float, float]:
    pause()
    until(lambda: _asleep(connection), 60, "the relay asleep")
    id_ = enqueue(connection, **service.mail("a@example.com"))
    began = time.perf_counter()
    connection.commit()
    committed = time.perf_counter()
    if client.brpop([QUEUES[Priority.NORMAL]], timeout=_ARRIVES_SECONDS) is None:
        raise TimeoutError("no message came")
    arrived = time.perf_counter()
    # As a worker would: nothing stays out.
    connection.autocommit = True
    transitions.claim(connection, MAIL, id_, provider="smtp")
    transitions.accept_all(connection, MAIL, [Acceptance(id_, "smtp")])
    connection.autocommit = False
    return committed - began, arrived - began


def fill_the_log(connection: Connection) -> None:
    """Have PostgreSQL make the files of its log now, as it did long ago on a server that has run for a while.

    Whoever needs a new one holds up every commit for 15 to 50 ms, several times within the urgent mails' half minute.
    """
    connection.autocommit = True
    connection.execute(
        "SELECT count(pg_logical_emit_message(false, 'benchmark', repeat('x', 1000000))) FROM generate_series(1, 300)"
    )
    connection.execute("CHECKPOINT")
    connection.autocommit = False


def _asleep(connection: Connection) -> bool:
    row = connection.execute("SELECT asleep FROM outbox_relay_state").fetchone()
    connection.commit()
    return bool(row and row[0])


def ours(connection: Connection, priority: Priority) -> Send:
    """A transaction with one mail in it."""

    def send(address: str) -> float:
        enqueue(connection, **service.mail(address, priority))
        began = time.time()
        connection.commit()
        return began

    return send


@contextmanager
def celery_producer(environment: Mapping[str, str], python: str) -> Iterator[Send]:
    """Plain Celery's producer, a process that calls ``delay()`` when told."""
    process = subprocess.Popen(
        [python, "-m", "benchmarks.peers.plain_celery", "obey"],
        cwd=ROOT,
        env=environment,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    )
    assert process.stdin is not None
    assert process.stdout is not None
    given, told = process.stdin, process.stdout

    def send(address: str) -> float:
        given.write(address.encode() + b"\n")
        given.flush()
        return float(told.readline())

    try:
        yield send
    finally:
        end(process)


def by_turns(journal: Journal, senders: Mapping[str, Send], mails: int) -> dict[str, list[float]]:
    """Seconds of so many mails of each sender, one mail at a time, in an order that changes."""
    times: dict[str, list[float]] = {name: [] for name in senders}
    for number in range(-_WARM, mails):
        for name in random.sample(list(senders), len(senders)):
            pause()
            address = f"{name}-{number + _WARM}@example.com"
            began = senders[name](address)
            arrived = arrival(journal, address)
            if number >= 0:
                times[name].append(arrived - began)
    return times


def arrival(journal: Journal, address: str) -> float:
    """When the sink accepted the mail to ``address``; waits for it without keeping a processor busy."""
    deadline = time.monotonic() + _ARRIVES_SECONDS
    while time.monotonic() < deadline:
        time.sleep(0.015)
        found = journal.accepted().get(address)
        if found is not None:
            return found
    raise TimeoutError(f"the sink has no mail to {address}")


def urgent(connection: Connection, journal: Journal, mails: int, bulk: int) -> list[float]:
    """Seconds of urgent mails that are asked for at random moments, while workers drain a backlog of bulk."""
    enqueue_many(connection, (service.mail("bulk@example.com", Priority.BULK) for _ in range(bulk)))
    connection.commit()
    before = journal.count
    until(
        lambda: bool(journal.accepted()) and journal.count > before + 200, 60, "the first bulk mails", every_seconds=0.1
    )
    send = ours(connection, Priority.HIGH)
    began: dict[str, float] = {}
    for number in range(-_WARM, mails):
        time.sleep(random.uniform(0.05, 0.15))
        address = f"urgent-{number + _WARM}@example.com"
        asked_at = send(address)
        if number >= 0:
            began[address] = asked_at
    arrived: dict[str, float] = {}

    def all_there() -> bool:
        arrived.update(journal.accepted())
        return began.keys() <= arrived.keys()

    until(all_there, _ARRIVES_SECONDS, "every urgent mail", every_seconds=0.1)
    if journal.count >= before + bulk + _WARM + mails:
        raise TimeoutError("the bulk was gone before the urgent mails were: measure more of it")
    return [arrived[address] - began[address] for address in began]


@contextmanager
def plain_celery(made: Stage, smtp_port: int, journal: Journal, python: str) -> Iterator[Send]:
    """Plain Celery with a worker on the pool that delivers a few mails quickest."""
    given = made.environment(
        BROKER_URL=made.broker.url.rpartition("/")[0] + "/1", SMTP_PORT=str(smtp_port), MAIL=str(service.MAIL)
    )

    def command(pool: str, concurrency: int) -> list[str]:
        return [python, "-m", "benchmarks.peers.plain_celery", "work", pool, str(concurrency)]

    with celery_producer(given, python) as send:
        medians = {}
        for pool, concurrency in POOLS:
            with made.running(command(pool, concurrency), given):
                medians[pool, concurrency] = statistics.median(by_turns(journal, {pool: send}, _TRIAL)[pool])
        print("plain Celery: " + ", ".join(f"{pool} {1000 * t:.2f} ms" for (pool, _), t in medians.items()), flush=True)
        with made.running(command(*min(medians, key=lambda each: medians[each])), given):
            yield send


def main(arguments: list[str] | None = None) -> int:
    """Run it; 0 when every target is met."""
    options = parser("latency", "From commit to broker and sink, against plain Celery.")
    options.add_argument("--mails", type=int, default=MAILS, help="of each kind; the targets count at the default only")
    options.add_argument("--bulk", type=int, default=BULK, help="rows before the urgent mails; likewise")
    chosen = options.parse_args(arguments)
    python = str(peers_python())
    with (
        stage() as made,
        service.sink(made) as (smtp_port, journal, _),
        psycopg.connect(made.postgres.url) as connection,
        redis.Redis.from_url(made.broker.url) as client,
    ):
        given = service.environment(made, smtp_port)
        fill_the_log(connection)
        with service.relay(made, given):
            commits, broker = to_the_broker(connection, client, chosen.mails)
            print(described("idle, the commit alone", commits))
            print(described("idle, commit to broker", broker), flush=True)
            with service.worker(made, given, processes=service.PROCESSES):
                with plain_celery(made, smtp_port, journal, python) as send:
                    idle = by_turns(journal, {"ours": ours(connection, Priority.NORMAL), "celery": send}, chosen.mails)
                for name, times in idle.items():
                    print(described(f"idle, {name} to sink", times), flush=True)
                hurried = urgent(connection, journal, max(1, chosen.mails // 2), chosen.bulk)
                print(described("urgent behind bulk", hurried))
    ratios = latency_ratios(commits, broker, idle["ours"], idle["celery"], hurried)
    full_size = chosen.mails >= MAILS and chosen.bulk >= BULK
    return report("latency", ratios, TARGETS, as_json=chosen.json, full_size=full_size)


def latency_ratios(
    commits: Sequence[float],
    broker: Sequence[float],
    ours_: Sequence[float],
    celery: Sequence[float],
    hurried: Sequence[float],
) -> dict[str, float]:
    """Percentiles against percentiles, but for those in milliseconds."""
    return {
        "idle_broker_p99_ms": 1000 * percentile(broker, 0.99),
        "idle_p50_vs_celery": statistics.median(ours_) / statistics.median(celery),
        "idle_p99_vs_celery": percentile(ours_, 0.99) / percentile(celery, 0.99),
        "urgent_p99_vs_idle": percentile(hurried, 0.99) / percentile(ours_, 0.99),
        "urgent_p50_vs_idle": statistics.median(hurried) / statistics.median(ours_),
        "idle_commit_p99_ms": 1000 * percentile(commits, 0.99),
    }


if __name__ == "__main__":
    sys.exit(main())
