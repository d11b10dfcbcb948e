"""Change a million prices in one UPDATE, and place an order every two seconds while ``outbox-mail run`` drains them.

The API has no limit, and the worker sends the prices in batches meanwhile. The run ends when the last change has
become an event.
"""

import math
import statistics
import sys
import time
from collections.abc import Mapping
from typing import Final

import psycopg

from benchmarks.harness import AtMost, Target, build_parser, report
from benchmarks.infrastructure import Testbed, start_testbed
from benchmarks.process_stats import peak_rss_bytes
from benchmarks.sync_batches import Connection, LimitedApi, add_synced_products, run_worker, wait_until_final
from benchmarks.sync_batches_app import ROWS_PER_REQUEST

ROWS: Final = 1_000_000
_ORDER_WAIT_SECONDS: Final = 2
TARGETS: Final[Mapping[str, Target]] = {
    "longest_order_wait_seconds": AtMost(_ORDER_WAIT_SECONDS),
    "memory_vs_a_tenth_of_the_rows": AtMost(1.2),
}
_ORDER_INTERVAL_SECONDS: Final = 2
_TIMEOUT_SECONDS: Final = 3600


def measure(testbed: Testbed, connection: Connection, api: LimitedApi, rows: int) -> dict[str, float]:
    """Change the prices, and return the figures."""
    add_synced_products(testbed, connection, rows)
    placed_at: dict[int, float] = {}

    def place_order() -> None:
        connection.execute("INSERT INTO shop_order VALUES (%s, 0)", [len(placed_at) + 1])
        placed_at[len(placed_at) + 1] = time.monotonic()

    with run_worker(testbed, api, ROWS_PER_REQUEST, 0) as worker:
        place_order()  # Its arrival shows that the worker has started.
        wait_until_final(connection)
        began = time.monotonic()
        connection.execute("UPDATE shop_product SET cents = cents + 1 WHERE id > 0")
        committed_at, early_peak_bytes = time.monotonic(), 0
        while left := connection.execute("SELECT count(*) FROM outbox_sync_changes WHERE is_bulk").fetchall()[0][0]:
            if time.monotonic() > committed_at + _TIMEOUT_SECONDS:
                raise TimeoutError("The changes were not drained in time")
            if left > 0.9 * rows or not early_peak_bytes:
                early_peak_bytes = peak_rss_bytes(worker.pid)
            place_order()
            time.sleep(_ORDER_INTERVAL_SECONDS)
        drain_seconds, peak_bytes = time.monotonic() - committed_at, peak_rss_bytes(worker.pid)
        # An order that has not arrived by then has missed the goal, and counts as an infinite wait.
        time.sleep(2 * _ORDER_INTERVAL_SECONDS)
    [(events,)] = connection.execute("SELECT count(*) FROM outbox_event_entities WHERE entity_type = 'product'")
    if events != rows:
        raise RuntimeError(f"{events} of {rows} rows got an event")
    waits = [api.ordered_at.get(id_, math.inf) - at for id_, at in placed_at.items() if id_ > 1]
    return {
        "longest_order_wait_seconds": max(waits, default=math.nan),
        "median_order_wait_seconds": statistics.median(waits or [math.nan]),
        "orders": len(waits),
        "late_orders": sum(each > _ORDER_WAIT_SECONDS for each in waits),
        "memory_vs_a_tenth_of_the_rows": peak_bytes / (early_peak_bytes or peak_bytes),
        "peak_mb": peak_bytes / 1e6,
        "update_seconds": committed_at - began,
        "drain_seconds": drain_seconds,
    }


def main(arguments: list[str] | None = None) -> int:
    """Run the benchmark, and return its exit code."""
    options = build_parser("sync_drain", "New orders, while a worker drains an UPDATE of a million rows.")
    options.add_argument("--rows", type=int, default=ROWS, help="price changes; goals need at least the default")
    args = options.parse_args(arguments)
    with (
        start_testbed() as testbed,
        psycopg.connect(testbed.postgres.url, autocommit=True) as connection,
        LimitedApi(args.rows) as api,
    ):
        api.is_limited = False
        figures = measure(testbed, connection, api, args.rows)
    return report("sync_drain", figures, TARGETS, as_json=args.json, full_size=args.rows >= ROWS)


if __name__ == "__main__":
    sys.exit(main())
