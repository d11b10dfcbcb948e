"""Compare email throughput with a million suppressed addresses against throughput with suppression turned off.

Both services have their own backlog, SMTP sink, PostgreSQL and Redis, and they run in alternating half-second slices.
The suppressed addresses sort between the recipients, so that the lookups spread over the whole index.
"""

import sys
from dataclasses import replace
from typing import Final

import psycopg

from benchmarks import contenders
from benchmarks.contenders import Contender, Environment
from benchmarks.harness import AtLeast, Target, build_parser, report
from benchmarks.infrastructure import Testbed
from benchmarks.interleaved_runner import race, runner
from benchmarks.send import print_result

TARGETS: Final[dict[str, Target]] = {"vs_no_suppression": AtLeast(0.95)}
ADDRESSES: Final = 1_000_000
MAILS: Final = 20_000


def build_suppressing_service(addresses: int) -> Contender:
    """Describe the service with this many suppressed addresses, none of which is a recipient."""
    service = contenders.service(f"{addresses:,} suppressed addresses", suppression="true")

    def fill(testbed: Testbed, environment: Environment, mails: int) -> float:
        with psycopg.connect(testbed.postgres.url, autocommit=True) as connection:
            connection.execute(
                """INSERT INTO email_suppressions (address, reason, source)
                    SELECT format('customer%%s@%%s.example.org', mod(n, %s), n), 'hard_bounce', 'import'
                    FROM generate_series(1, %s) n""",
                [mails, addresses],
            )
            connection.execute("VACUUM ANALYZE email_suppressions")
        return service.fill(testbed, environment, mails)

    return replace(service, fill=fill)


def measure(scale: float) -> dict[str, float]:
    """Run both services and return the ratios of their rates and CPU times."""
    mails = round(MAILS * scale)
    # The slow fill comes first, because a relay treats long-suspended workers as dead until their next heartbeat.
    with (
        runner(build_suppressing_service(round(ADDRESSES * scale)), mails) as suppressing,
        runner(contenders.service("suppression off"), mails) as plain,
    ):
        race([suppressing, plain])
        print_result(suppressing)
        print_result(plain)
        return {
            "vs_no_suppression": suppressing.rate / plain.rate,
            "cpu_vs_no_suppression": suppressing.cpu_ms() / plain.cpu_ms(),
        }


def main(arguments: list[str] | None = None) -> int:
    """Run the benchmark, and return its exit code."""
    options = build_parser("suppression", "Compare email throughput with and without a large suppression list.")
    options.add_argument("--scale", type=float, default=1.0, help="size factor; below 1 for a quick run")
    args = options.parse_args(arguments)
    return report("suppression", measure(args.scale), TARGETS, as_json=args.json, full_size=args.scale >= 1)


if __name__ == "__main__":
    sys.exit(main())
