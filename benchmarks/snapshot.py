"""Compare email throughput with and without a snapshot that is held open, as ``pg_dump`` or a long report holds one.

Two copies of the service each send 100,000 emails, in alternating half-second slices. One of them has a REPEATABLE
READ transaction open throughout, so PostgreSQL can remove none of its dead rows. Only the last tenth is measured.
Each backlog has a further fifth that is not sent, so that the relay is still publishing during the measurement.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import replace
from typing import Final

import psycopg

from benchmarks import contenders
from benchmarks.contenders import Contender, Environment
from benchmarks.harness import AtLeast, Target, build_parser, report
from benchmarks.infrastructure import Testbed
from benchmarks.interleaved_runner import TURN_SECONDS, Runner, runner

TARGETS: Final[dict[str, Target]] = {"last_tenth_with_snapshot": AtLeast(0.9)}
MAILS: Final = 100_000
_BACKLOG_FACTOR: Final = 1.2


def _describe_service_with_snapshot(connections: ExitStack) -> Contender:
    """Describe the service with a snapshot that stays open until ``connections`` is closed."""
    service = contenders.service("with a snapshot")

    def fill(testbed: Testbed, environment: Environment, mails: int) -> float:
        seconds = service.fill(testbed, environment, mails)
        connection = psycopg.connect(testbed.postgres.url)
        connections.callback(connection.close)
        connection.isolation_level = psycopg.IsolationLevel.REPEATABLE_READ
        connection.execute("SELECT count(*) FROM email_messages")
        return seconds

    return replace(service, fill=fill)


def _advance(runners: Sequence[Runner], progress: float) -> None:
    """Interleave the runners until each has sent the given fraction of its backlog."""
    while behind := [each for each in runners if each.progress < progress]:
        min(behind, key=lambda each: each.progress).work(TURN_SECONDS)


def measure(mails: int) -> dict[str, float]:
    """Run both systems and return the ratio of their rates over the last tenth."""
    backlog = round(mails * _BACKLOG_FACTOR)
    with ExitStack() as running:
        systems = [contenders.service("without a snapshot"), _describe_service_with_snapshot(running)]
        runners = [running.enter_context(runner(each, backlog)) for each in systems]
        _advance(runners, 0.9 * mails / backlog)
        starts = [(each.progress, each.seconds) for each in runners]
        _advance(runners, mails / backlog)
        rates = []
        for each, (progress, seconds) in zip(runners, starts, strict=True):
            if each.seconds == seconds:
                raise SystemExit("The last tenth is shorter than one time slice. Use a larger --scale.")
            rates.append((each.progress - progress) * backlog / (each.seconds - seconds))
            print(f"{each.name:<24}{rates[-1]:6.0f}/s in the last tenth", flush=True)
    without_snapshot, with_snapshot = rates
    return {"last_tenth_with_snapshot": with_snapshot / without_snapshot}


def main(arguments: list[str] | None = None) -> int:
    """Run the benchmark. Return 0 if the target is met."""
    options = build_parser("snapshot", "Compare email throughput with and without a long transaction.")
    options.add_argument("--scale", type=float, default=1.0, help="backlog size factor; below 1 for a quick run")
    args = options.parse_args(arguments)
    return report("snapshot", measure(round(MAILS * args.scale)), TARGETS, as_json=args.json, full_size=args.scale >= 1)


if __name__ == "__main__":
    sys.exit(main())
