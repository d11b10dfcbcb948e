"""Measure how long ``get_email_statuses(recipient=...)`` takes among two million emails.

Every email has a Bcc to the archive, and the newest twentieth are still waiting. A customer has twenty emails.
"""

import statistics
import sys
import time
from typing import Any, Final

import psycopg

from benchmarks.harness import AtMost, Target, build_parser, report
from benchmarks.infrastructure import start_testbed
from outbox_mail import get_email_statuses

EMAILS: Final = 2_000_000
LOOKUPS: Final[dict[str, dict[str, Any]]] = {
    "customer_ms": {"recipient": "customer7@example.com"},
    "customer_page_ms": {"recipient": "customer7@example.com", "limit": 50},
    "one_in_100_page_ms": {"recipient": "sales@shop.example", "limit": 50},
    "one_in_600_page_ms": {"recipient": "owner@shop.example", "limit": 50},
    "archive_page_ms": {"recipient": "archive@shop.example", "limit": 50},
}
TARGETS: Final[dict[str, Target]] = dict.fromkeys(LOOKUPS, AtMost(50))

_FILL_SQL: Final = """
    INSERT INTO email_messages ("to", cc, bcc, template, subject, created_at, status, sent_at)
    SELECT ARRAY['Customer <customer' || mod(n, %(emails)s / 20) || '@example.com>'],
        CASE WHEN mod(n, 100) = 0 THEN '{sales@shop.example}' WHEN mod(n, 600) = 1 THEN '{owner@shop.example}'
            ELSE '{}'::text[] END,
        '{archive@shop.example}', 'INVOICE', 'Invoice ' || n, created_at,
        CASE WHEN is_sent THEN 'SENT' ELSE 'PENDING' END, CASE WHEN is_sent THEN created_at END
    FROM generate_series(1, %(emails)s) n,
        LATERAL (SELECT now() - (%(emails)s - n) * interval '2 s' AS created_at, n < %(emails)s * 0.95 AS is_sent) e"""


def time_lookup(connection: psycopg.Connection[Any], arguments: dict[str, Any]) -> float:
    """Return the median time of a lookup, in milliseconds."""
    times = []
    for _ in range(9):
        began = time.perf_counter()
        if not get_email_statuses(connection, **arguments):
            raise RuntimeError("the lookup found no email")
        times.append(time.perf_counter() - began)
    return 1000 * statistics.median(times)


def measure(scale: float) -> dict[str, float]:
    """Fill the table, and return the time of each lookup."""
    with start_testbed() as testbed, psycopg.connect(testbed.postgres.url, autocommit=True) as connection:
        connection.execute("SET search_path = outbox_mail")
        connection.execute(_FILL_SQL, {"emails": round(EMAILS * scale)})
        connection.execute("VACUUM ANALYZE email_messages")
        return {name: time_lookup(connection, arguments) for name, arguments in LOOKUPS.items()}


def main(arguments: list[str] | None = None) -> int:
    """Run the benchmark, and return its exit code."""
    options = build_parser("history", "Measure the lookup of a person's emails.")
    options.add_argument("--scale", type=float, default=1.0, help="size factor; below 1 for a quick run")
    args = options.parse_args(arguments)
    return report("history", measure(args.scale), TARGETS, as_json=args.json, full_size=args.scale >= 1)


if __name__ == "__main__":
    sys.exit(main())
