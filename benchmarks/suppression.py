"""Measure what a million suppressed addresses cost in email throughput, and what a category costs.

Each service has its own backlog, SMTP sink, PostgreSQL and Redis, and they run in alternating half-second slices.
The suppressed addresses sort between the recipients, so that the lookups spread over the whole index. Every email with
a category is the first to its recipient, so the worker has to create its link.
"""

import sys
import time
from contextlib import ExitStack
from dataclasses import replace
from typing import Final

import psycopg

from benchmarks import contenders
from benchmarks.contenders import Contender, Environment
from benchmarks.harness import AtLeast, Target, build_parser, report
from benchmarks.infrastructure import Testbed
from benchmarks.interleaved_runner import prepare_runner, race, start_together
from benchmarks.send import print_result
from outbox_mail import enqueue_many

TARGETS: Final[dict[str, Target]] = {"vs_empty_list": AtLeast(0.95), "vs_no_category": AtLeast(0.9)}
ADDRESSES: Final = 1_000_000
MAILS: Final = 20_000


def build_suppressing_service(addresses: int) -> Contender:
    """Describe the service with this many suppressed addresses, none of which is a recipient."""
    service = contenders.service(f"{addresses:,} suppressed addresses")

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


def build_newsletter_service() -> Contender:
    """Describe the service with a backlog in which every email has a category."""
    service = contenders.service("with a category", unsubscribe_url="https://shop.example/unsubscribe/")

    def fill(testbed: Testbed, _environment: Environment, mails: int) -> float:
        with psycopg.connect(testbed.postgres.url, autocommit=True) as connection:
            began = time.perf_counter()
            requests = contenders.build_message_requests(mails)
            enqueue_many(connection, ({**request, "category": "newsletter"} for request in requests))
            seconds = time.perf_counter() - began
            connection.execute("ANALYZE email_messages")
        return seconds

    return replace(service, fill=fill)


def measure(scale: float) -> dict[str, float]:
    """Run the services, and return their rates and CPU times relative to those with no list and no category."""
    mails = round(MAILS * scale)
    services = (build_suppressing_service(round(ADDRESSES * scale)), build_newsletter_service(), contenders.service())
    with ExitStack() as running:
        runners = start_together([running.enter_context(prepare_runner(each, mails)) for each in services])
        race(runners)
        for each in runners:
            print_result(each)
        suppressing, newsletter, plain = runners
        return {
            "vs_empty_list": suppressing.rate / plain.rate,
            "cpu_vs_empty_list": suppressing.cpu_ms() / plain.cpu_ms(),
            "vs_no_category": newsletter.rate / plain.rate,
            "cpu_vs_no_category": newsletter.cpu_ms() / plain.cpu_ms(),
        }


def main(arguments: list[str] | None = None) -> int:
    """Run the benchmark, and return its exit code."""
    options = build_parser("suppression", "Measure the cost of a large suppression list, and of a category.")
    options.add_argument("--scale", type=float, default=1.0, help="size factor; below 1 for a quick run")
    args = options.parse_args(arguments)
    return report("suppression", measure(args.scale), TARGETS, as_json=args.json, full_size=args.scale >= 1)


if __name__ == "__main__":
    sys.exit(main())
