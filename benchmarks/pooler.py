"""Compare PostgreSQL's CPU time per email through PgBouncer with that of a direct connection.

The service runs three times, in alternating slices as in ``send``: directly, through a PgBouncer that supports
prepared statements, and through one that does not. ``.ci/pgbouncer`` installs both. PgBouncer's own CPU time is not
counted.
"""

import sys
from contextlib import ExitStack
from dataclasses import replace
from typing import Final

from benchmarks import contenders
from benchmarks.harness import AtMost, Target, build_parser, report
from benchmarks.infrastructure import Testbed
from benchmarks.interleaved_runner import Runner, race, runner
from benchmarks.process_stats import cpu_seconds
from tests.support.pgbouncer import RECENT_PROGRAM, SYSTEM_PROGRAM, read_version, run_pgbouncer

TARGETS: Final[dict[str, Target]] = {"postgres_cpu_prepared": AtMost(1.1)}
MAILS: Final = 3000
_POOL_SIZE: Final = 20
"""PgBouncer's default."""


class Route:
    """The service with one way of reaching PostgreSQL, which is direct if there is no ``program``."""

    def __init__(self, running: ExitStack, mails: int, program: str | None = None, *, prepares: bool = False) -> None:
        self._running, self._program, self._prepares = running, program, prepares
        self._postgres_pid = 0
        name = "direct"
        if program is not None:
            major, minor = read_version(program)
            name = f"PgBouncer {major}.{minor}, {'prepared' if prepares else 'not prepared'}"
        contender = replace(contenders.service(name), fill=self._fill)
        self.runner: Final[Runner] = running.enter_context(runner(contender, mails))
        self._mails = mails * (1 - self.runner.progress)
        self._cpu_seconds = cpu_seconds([self._postgres_pid])

    def postgres_cpu_ms(self) -> float:
        """Return PostgreSQL's CPU time per email."""
        return 1000 * (cpu_seconds([self._postgres_pid]) - self._cpu_seconds) / self._mails

    def _fill(self, testbed: Testbed, environment: contenders.Environment, mails: int) -> float:
        """Fill the backlog, and point the service's environment at a new PgBouncer."""
        self._postgres_pid = testbed.postgres.pid
        if self._program is not None:
            pooler = self._running.enter_context(
                run_pgbouncer(self._program, testbed.postgres.url, pool_size=_POOL_SIZE, prepares=self._prepares)
            )
            assert isinstance(environment, dict)
            environment.update(OUTBOX_MAIL_DATABASE_URL=pooler.url, OUTBOX_MAIL_TRANSACTION_POOLER="true")
        return contenders.service().fill(testbed, environment, mails)


def measure(mails: int) -> dict[str, float]:
    """Run the service by each route and return the ratios."""
    with ExitStack() as running:
        unprepared = Route(running, mails, SYSTEM_PROGRAM)
        prepared = Route(running, mails, RECENT_PROGRAM, prepares=True)
        direct = Route(running, mails)
        routes = [direct, prepared, unprepared]
        race([route.runner for route in routes])
        for route in routes:
            print(
                f"{route.runner.name:<32}{route.runner.rate:6.0f}/s  CPU per mail: "
                f"PostgreSQL {route.postgres_cpu_ms():.2f} ms, workers {route.runner.worker_cpu_ms():.2f} ms",
                flush=True,
            )
        return {
            "postgres_cpu_prepared": prepared.postgres_cpu_ms() / direct.postgres_cpu_ms(),
            "postgres_cpu_unprepared": unprepared.postgres_cpu_ms() / direct.postgres_cpu_ms(),
        }


def main(arguments: list[str] | None = None) -> int:
    """Run the benchmark, and return its exit code."""
    options = build_parser("pooler", "Compare PostgreSQL's CPU time per email with and without PgBouncer.")
    options.add_argument("--scale", type=float, default=1.0, help="backlog size factor; below 1 for a quick run")
    args = options.parse_args(arguments)
    if SYSTEM_PROGRAM is None or RECENT_PROGRAM is None:
        print("PgBouncer is not installed. Run .ci/pgbouncer", file=sys.stderr)
        return 2
    return report("pooler", measure(round(MAILS * args.scale)), TARGETS, as_json=args.json, full_size=args.scale >= 1)


if __name__ == "__main__":
    sys.exit(main())
