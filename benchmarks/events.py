"""Compare end-to-end event delivery to a fast HTTP server with Celery and requests.

The method is the same as in ``send``. Both sign their events, but only our service preserves their order. The
service runs twice: at default settings, and with ``concurrency = 48`` for its destination.
"""

import sys
from contextlib import ExitStack
from typing import Final

from benchmarks import contenders
from benchmarks.contenders import CELERY_POOLS, CeleryPool
from benchmarks.harness import AtLeast, Target, build_parser, report
from benchmarks.interleaved_runner import Runner, race, runner
from benchmarks.version_comparison import Workload, compare_versions

TARGETS: Final[dict[str, Target]] = {"vs_celery_with_requests": AtLeast(1.9)}
EVENTS: Final = 20_000
BEST_POOL: Final = CeleryPool("solo", 1, workers=2, prefetch_multiplier=64)
"""Celery's fastest pool on two cores. Use ``--pools`` to check it."""
TURN_SECONDS: Final = 3.0
"""Timers also run while a process is suspended. Long time slices limit the effect on the result."""


def print_result(measured: Runner) -> None:
    """Print one contender's results."""
    print(
        f"{measured.name:<56}{measured.rate:6.0f}/s  "
        f"CPU per event {measured.cpu_ms():5.2f} ms, workers {measured.worker_cpu_ms():5.2f}",
        flush=True,
    )


def main(arguments: list[str] | None = None) -> int:
    """Run the benchmark, and return its exit code."""
    options = build_parser("events", "Compare end-to-end event delivery with Celery and requests.")
    options.add_argument("--scale", type=float, default=1.0, help="backlog size factor; below 1 for a quick run")
    mode = options.add_mutually_exclusive_group()
    mode.add_argument("--pools", action="store_true", help="only find Celery's fastest pool on this machine")
    mode.add_argument("--against", metavar="COMMIT", help="only compare the working tree with this commit")
    args = options.parse_args(arguments)
    if args.against is not None:
        count = round(EVENTS * args.scale)
        workload = Workload(
            contenders.events(), "emit_many", "outbox_events", contenders.build_event_requests, count, TURN_SECONDS
        )
        return compare_versions("events", workload, args.against, print_result, as_json=args.json, scale=args.scale)
    with ExitStack() as running:
        peers = [
            running.enter_context(runner(contenders.celery_with_requests(*pool), round(8000 * args.scale)))
            for pool in (CELERY_POOLS if args.pools else [BEST_POOL])
        ]
        services = [] if args.pools else [contenders.events(), contenders.events_with_concurrency()]
        mine = [running.enter_context(runner(each, round(EVENTS * args.scale))) for each in services]
        race([*mine, *peers], turn_seconds=TURN_SECONDS)
        for each in (*mine, *peers):
            print_result(each)
        if not mine:
            return 0
        ratios = {
            "vs_celery_with_requests": mine[0].rate / peers[0].rate,
            "cpu_vs_celery_with_requests": mine[0].cpu_ms() / peers[0].cpu_ms(),
            "concurrency_48_vs_celery_with_requests": mine[1].rate / peers[0].rate,
        }
    return report("events", ratios, TARGETS, as_json=args.json, full_size=args.scale >= 1)


if __name__ == "__main__":
    sys.exit(main())
