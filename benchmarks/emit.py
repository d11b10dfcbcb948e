"""Compare the time that emit and enqueue add to a transaction, with the same 2.5 KB of JSON.

The method is the same as in the ``enqueue`` benchmark.
"""

import itertools
import sys
from collections.abc import Mapping
from functools import partial
from typing import Final

from sqlalchemy import Connection

from benchmarks.enqueue import (
    PARAMETERS,
    BulkWrites,
    added,
    build_message,
    compare_bulk_writes,
    insert_with_enqueue,
    measure_medians,
)
from benchmarks.harness import AtLeast, AtMost, Target, build_parser, report
from benchmarks.infrastructure import Testbed, start_testbed
from outbox_mail import EventRequest, MessageRequest, emit, emit_many, enqueue, enqueue_many

TARGETS: Final[Mapping[str, Target]] = {
    "emit_vs_enqueue": AtMost(1),
    "emit_vs_enqueue_asleep": AtMost(1),
    "with_idempotency_key": AtMost(1),
    "emit_many_vs_enqueue_many": AtLeast(1),
}
MANY: Final = 20_000
_EVENTS_EACH: Final = 4
"""Events per order. The first inserts the order's sequence row, and the others update it."""


def measure_single(testbed: Testbed, turns: int) -> dict[str, float]:
    """Return the time that one event adds to a transaction relative to one email."""
    numbers = itertools.count()

    def by_emit(connection: Connection, _message: MessageRequest) -> None:
        emit(connection, "order.placed", PARAMETERS, entity=("order", next(numbers) // _EVENTS_EACH))

    def by_keyed_enqueue(connection: Connection, message: MessageRequest) -> None:
        message["idempotency_key"] = str(next(numbers))
        enqueue(connection, **message)

    def by_keyed_emit(connection: Connection, _message: MessageRequest) -> None:
        number = next(numbers)
        entity = ("order", number // _EVENTS_EACH)
        emit(connection, "order.placed", PARAMETERS, entity=entity, idempotency_key=str(number))

    variants = [
        ("bare", None),
        ("enqueue", insert_with_enqueue),
        ("emit", by_emit),
        ("enqueue with key", by_keyed_enqueue),
        ("emit with key", by_keyed_emit),
    ]
    awake, asleep = measure_medians(testbed, variants, turns)
    return {
        "emit_vs_enqueue": added(awake, "emit", "enqueue"),
        "emit_vs_enqueue_asleep": added(asleep, "emit", "enqueue"),
        "with_idempotency_key": added(awake, "emit with key", "enqueue with key"),
    }


def build_event(number: int) -> EventRequest:
    """Return a request for one of an order's several events."""
    data = PARAMETERS | {"order_number": f"A-{number}"}
    return {"type": "order.placed", "data": data, "entity": ("order", number // _EVENTS_EACH)}


def measure_bulk(testbed: Testbed, count: int, rounds: int) -> dict[str, float]:
    """Return the rate of ``emit_many`` relative to ``enqueue_many``."""
    writes: BulkWrites = {
        "enqueue_many": partial(enqueue_many, messages=[build_message(number) for number in range(count)]),
        "emit_many": partial(emit_many, events=[build_event(number) for number in range(count)]),
    }
    return {"emit_many_vs_enqueue_many": compare_bulk_writes(testbed, writes, count, rounds)}


def main(arguments: list[str] | None = None) -> int:
    """Run the benchmark, and return its exit code."""
    options = build_parser("emit", "Measure the time that emit adds to a transaction.")
    options.add_argument("--turns", type=int, default=2000)
    options.add_argument("--rows", type=int, default=MANY, help="rows per emit_many call")
    options.add_argument("--rounds", type=int, default=6, help="number of emit_many calls")
    args = options.parse_args(arguments)
    with start_testbed() as testbed:
        ratios = measure_single(testbed, args.turns) | measure_bulk(testbed, args.rows, args.rounds)
    return report("emit", ratios, TARGETS, as_json=args.json, full_size=args.rows >= MANY)


if __name__ == "__main__":
    sys.exit(main())
