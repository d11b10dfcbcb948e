"""The whole way of a backlog of events to an HTTP server that answers at once, against Celery with requests.

Measured as ``send`` is, by turns. Events are signed, and those of an order arrive one after the other: Celery's don't.
"""

from __future__ import annotations

import sys
from contextlib import ExitStack
from typing import Final

from benchmarks import contenders
from benchmarks.harness import AtLeast, Target, parser, report
from benchmarks.interleaved_runner import Runner, race, runner

TARGETS: Final[dict[str, Target]] = {"vs_celery_with_requests": AtLeast(2)}
POOLS: Final = (("prefork", 2), ("prefork", 4), ("threads", 8))
BEST_POOL: Final = ("prefork", 4)
"""With which Celery is quickest on two cores: ``--pools`` measures it again."""
TURN_SECONDS: Final = 3.0
"""Senders wait up to 0.1 s for their destination. That passes while they are held, so few turns are fair."""


def say(measured: Runner) -> None:
    """Print what came out."""
    print(
        f"{measured.name:<42}{measured.rate:6.0f}/s  "
        f"CPU an event {measured.cpu_ms():5.2f} ms, of it workers {measured.worker_cpu_ms():5.2f}",
        flush=True,
    )


def main(arguments: list[str] | None = None) -> int:
    """Run it; 0 when every target is met."""
    options = parser("events", "The whole way of an event, against Celery with requests.")
    options.add_argument("--scale", type=float, default=1.0, help="of the backlogs; less than 1 for a quick look")
    options.add_argument("--pools", action="store_true", help="measure only which pool is Celery's quickest here")
    chosen = options.parse_args(arguments)
    with ExitStack() as running:
        peers = [
            running.enter_context(runner(contenders.celery_with_requests(*pool), round(8000 * chosen.scale)))
            for pool in (POOLS if chosen.pools else [BEST_POOL])
        ]
        mine = (
            [] if chosen.pools else [running.enter_context(runner(contenders.events(), round(20_000 * chosen.scale)))]
        )
        race([*mine, *peers], turn_seconds=TURN_SECONDS)
        for each in (*mine, *peers):
            say(each)
        if not mine:
            return 0
        ratios = {
            "vs_celery_with_requests": mine[0].rate / peers[0].rate,
            "cpu_vs_celery_with_requests": mine[0].cpu_ms() / peers[0].cpu_ms(),
        }
    return report("events", ratios, TARGETS, as_json=chosen.json, full_size=chosen.scale >= 1)


if __name__ == "__main__":
    sys.exit(main())
