"""The whole way of a backlog, against Celery without a database and against other outboxes.

Each contender has a backlog before it, an SMTP sink behind it, and a PostgreSQL (fsync) and a Redis of its own; they
take turns of half a second. A rate is taken from the tenth part of the mails to the last, so that no start counts; the
service has finished when every row is SENT. CPU is that of all processes, PostgreSQL, Redis and the sink included.
"""

from __future__ import annotations

import sys
from contextlib import ExitStack
from typing import Final

from benchmarks import contenders
from benchmarks.contenders import Contender
from benchmarks.harness import AtLeast, AtMost, Target, parser, report
from benchmarks.interleaved_runner import Runner, race, runner

TARGETS: Final[dict[str, Target]] = {
    "vs_plain_celery": AtLeast(3.5),
    "cpu_vs_plain_celery": AtMost(0.28),
    "memory_vs_plain_celery": AtMost(1.25),
    "vs_celery_with_our_parts": AtLeast(1.5),
    "vs_post_office": AtLeast(4),
    "vs_procrastinate": AtLeast(4),
    "vs_post_office_tuned": AtLeast(1),
    "at_50_ms": AtLeast(0.7),
}
LATENCY_MS: Final = 50
POOLS: Final = (("prefork", 2), ("prefork", 4), ("threads", 8))
BEST_POOL: Final = ("prefork", 4)
"""With which Celery is quickest on two cores, with its own composer and with ours: ``--pools`` measures it again."""


def say(measured: Runner) -> None:
    """Print what came out."""
    print(
        f"{measured.name:<42}{measured.rate:6.0f}/s  "
        f"CPU a mail {measured.cpu_ms():5.2f} ms, of it workers {measured.worker_cpu_ms():5.2f}  "
        f"enqueue {1000 * measured.producer_seconds:.2f} ms",
        flush=True,
    )


def pools(scale: float) -> None:
    """Print how quick Celery is on each of ``POOLS``."""
    for make, mails in ((contenders.plain_celery, 2000), (contenders.celery_with_our_parts, 4000)):
        with ExitStack() as running:
            runners = [running.enter_context(runner(make(*pool), round(mails * scale))) for pool in POOLS]
            race(runners)
            for each in runners:
                say(each)


def measure(scale: float) -> dict[str, float]:
    """The ratios. The closer a target, the longer the work: up to some 15 seconds on a quick machine."""
    with ExitStack() as running, ExitStack() as others:

        def ready(contender: Contender, mails: int, latency_ms: int = 0, until: ExitStack = others) -> Runner:
            return until.enter_context(runner(contender, round(mails * scale), latency_ms=latency_ms))

        plain = ready(contenders.plain_celery(*BEST_POOL), 3000, until=running)
        own_parts = ready(contenders.celery_with_our_parts(*BEST_POOL), 3500)
        post_office = ready(contenders.post_office(tuned=False), 4000)
        tuned = ready(contenders.post_office(tuned=True), 1000)
        procrastinate = ready(contenders.procrastinate(), 500)
        # Last: a relay takes workers that were held for long to be gone, until they report again.
        slow = ready(contenders.service(f"service, {LATENCY_MS} ms"), 9000, LATENCY_MS)
        mine = ready(contenders.service(), 16_000, until=running)
        runners = [mine, plain, slow, own_parts, post_office, tuned, procrastinate]
        race(runners)
        for each in runners:
            say(each)
        ratios = {
            "vs_plain_celery": mine.rate / plain.rate,
            "cpu_vs_plain_celery": mine.cpu_ms() / plain.cpu_ms(),
            "vs_celery_with_our_parts": mine.rate / own_parts.rate,
            "vs_post_office": mine.rate / post_office.rate,
            "vs_procrastinate": mine.rate / procrastinate.rate,
            "vs_post_office_tuned": mine.rate_with_producer / tuned.rate_with_producer,
            "at_50_ms": slow.rate / mine.rate,
        }
        # Libraries that the others had in memory as well would count in part only.
        others.close()
        return ratios | {"memory_vs_plain_celery": mine.pss_bytes() / plain.pss_bytes()}


def main(arguments: list[str] | None = None) -> int:
    """Run it; 0 when every target is met."""
    options = parser("send", "The whole way of a mail, against Celery without a database and other outboxes.")
    options.add_argument("--scale", type=float, default=1.0, help="of the backlogs; less than 1 for a quick look")
    options.add_argument("--pools", action="store_true", help="measure only which pool is Celery's quickest here")
    chosen = options.parse_args(arguments)
    if chosen.pools:
        pools(chosen.scale)
        return 0
    return report("send", measure(chosen.scale), TARGETS, as_json=chosen.json, full_size=chosen.scale >= 1)


if __name__ == "__main__":
    sys.exit(main())
