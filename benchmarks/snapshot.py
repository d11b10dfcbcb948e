"""Compare email throughput with and without a snapshot that is held open, as ``pg_dump`` or a long report holds one.

Two copies of the service each send 100,000 emails, in alternating half-second slices. One of them has a REPEATABLE
READ transaction open throughout, so PostgreSQL can remove none of its dead rows. Only the last tenth is measured.
Each backlog has a further fifth that is not sent, so that the relay is still publishing during the measurement.
"""

import sys
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from typing import Final

import psycopg

from benchmarks import contenders
from benchmarks.contenders import Contender, Environment
from benchmarks.harness import AtLeast, Target, build_parser, report
from benchmarks.infrastructure import Testbed
from benchmarks.interleaved_runner import TURN_SECONDS, Runner, prepare_runner, start_alone
from benchmarks.version_comparison import MIN_RATE, Workload, prepare_versions, report_comparison

TARGETS: Final[dict[str, Target]] = {"last_tenth_with_snapshot": AtLeast(0.9)}
MAILS: Final = 100_000
_BACKLOG_FACTOR: Final = 1.2


def _add_snapshot(service: Contender, connections: ExitStack) -> Contender:
    """Describe the service with a snapshot that stays open until ``connections`` is closed."""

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


def _measure_last_tenth(systems: Sequence[Contender], mails: int) -> list[float]:
    """Run the systems and return their rates over the last tenth."""
    backlog = round(mails * _BACKLOG_FACTOR)
    with ExitStack() as running:
        # Fill both backlogs first, because a relay that is suspended for that long publishes its ids again.
        starters = [running.enter_context(prepare_runner(each, backlog)) for each in systems]
        runners = [start_alone(each) for each in starters]
        _advance(runners, 0.9 * mails / backlog)
        starts = [(each.progress, each.seconds) for each in runners]
        _advance(runners, mails / backlog)
        rates = []
        for each, (progress, seconds) in zip(runners, starts, strict=True):
            if each.seconds == seconds:
                raise SystemExit("The last tenth is shorter than one time slice. Use a larger --scale.")
            rates.append((each.progress - progress) * backlog / (each.seconds - seconds))
            print(f"{each.name:<24}{rates[-1]:6.0f}/s in the last tenth", flush=True)
    return rates


def measure(mails: int) -> dict[str, float]:
    """Return the rate with a snapshot, relative to the rate without one."""
    with ExitStack() as connections:
        systems = [
            contenders.service("without a snapshot"),
            _add_snapshot(contenders.service("with a snapshot"), connections),
        ]
        without_snapshot, with_snapshot = _measure_last_tenth(systems, mails)
    return {"last_tenth_with_snapshot": with_snapshot / without_snapshot}


def compare_with_commit(commit: str, mails: int) -> dict[str, float]:
    """Return the working tree's rate relative to the commit's, while both have a snapshot open."""
    workload = Workload(
        contenders.service(), "enqueue_many", "email_messages", contenders.build_message_requests, mails
    )
    with prepare_versions(commit) as versions, ExitStack() as connections:
        systems = [_add_snapshot(version.build_contender(workload), connections) for version in versions]
        current, other = _measure_last_tenth(systems, mails)
        for version in versions:
            version.check_imports()
    return {"last_tenth_vs_commit": current / other}


def main(arguments: list[str] | None = None) -> int:
    """Run the benchmark, and return its exit code."""
    options = build_parser("snapshot", "Compare email throughput with and without a long transaction.")
    options.add_argument("--scale", type=float, default=1.0, help="backlog size factor; below 1 for a quick run")
    options.add_argument("--against", metavar="COMMIT", help="only compare the working tree with this commit")
    args = options.parse_args(arguments)
    mails = round(MAILS * args.scale)
    if args.against is not None:
        compare = partial(compare_with_commit, args.against, mails)
        limits = {"last_tenth_vs_commit": MIN_RATE}
        return report_comparison("snapshot", compare, limits, as_json=args.json, full_size=args.scale >= 1)
    return report("snapshot", measure(mails), TARGETS, as_json=args.json, full_size=args.scale >= 1)


if __name__ == "__main__":
    sys.exit(main())
