"""Measure what a destination's ``concurrency`` limit costs, in CPU time and Redis commands per event.

Two copies of the service drain a backlog by the method of ``events``. One destination has ``concurrency = 48``, which
the workers share through Redis. The other has no limit.
"""

import sys
from contextlib import ExitStack
from dataclasses import replace
from typing import Final

from benchmarks import contenders
from benchmarks.events import TURN_SECONDS, print_result
from benchmarks.harness import AtMost, Target, build_parser, report
from benchmarks.interleaved_runner import prepare_runner, race, start_alone

TARGETS: Final[dict[str, Target]] = {"cpu_vs_no_limit": AtMost(1.1)}
EVENTS: Final = 7000


def measure(events: int) -> dict[str, float]:
    """Run both copies and return the limited one's figures relative to the other's."""
    systems = [replace(contenders.events(), name="no limit"), contenders.events_with_concurrency()]
    with ExitStack() as running:
        starters = [running.enter_context(prepare_runner(each, events)) for each in systems]
        unlimited, limited = [start_alone(each) for each in starters]
        race([unlimited, limited], turn_seconds=TURN_SECONDS)
        print_result(unlimited)
        print_result(limited)
        return {
            "cpu_vs_no_limit": limited.cpu_ms() / unlimited.cpu_ms(),
            "rate_vs_no_limit": limited.rate / unlimited.rate,
            "redis_commands_limited": limited.count_redis_commands(),
            "redis_commands_no_limit": unlimited.count_redis_commands(),
        }


def main(arguments: list[str] | None = None) -> int:
    """Run the benchmark, and return its exit code."""
    options = build_parser("slots", "Compare a destination that has a concurrency limit with one that has none.")
    options.add_argument("--scale", type=float, default=1.0, help="backlog size factor; below 1 for a quick run")
    args = options.parse_args(arguments)
    return report("slots", measure(round(EVENTS * args.scale)), TARGETS, as_json=args.json, full_size=args.scale >= 1)


if __name__ == "__main__":
    sys.exit(main())
