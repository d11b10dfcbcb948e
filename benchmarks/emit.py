"""What emit adds to a producer's transaction, against enqueue with the same 2.5 KB of JSON.

Measured as ``enqueue`` is: by turns, with a PostgreSQL that has fsync.
"""

from __future__ import annotations

import gc
import itertools
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from typing import Final

import psycopg
from sqlalchemy import Connection

from benchmarks.enqueue import PARAMETERS, added, by_enqueue, medians, messages
from benchmarks.harness import AtLeast, AtMost, Target, pairwise, parser, report
from benchmarks.infrastructure import Stage, stage
from outbox_mail import EventRequest, emit, emit_many, enqueue, enqueue_many

TARGETS: Final[Mapping[str, Target]] = {
    "emit_vs_enqueue": AtMost(1),
    "emit_vs_enqueue_asleep": AtMost(1),
    "with_idempotency_key": AtMost(1),
    "emit_many_vs_enqueue_many": AtLeast(1),
}
MANY: Final = 20_000
_EVENTS_EACH: Final = 4
"""Of one order: the first makes the row of its number, the others raise it."""


def one(made: Stage, turns: int) -> dict[str, float]:
    """Ratios of what one event and one mail add to a transaction."""
    numbers = itertools.count()

    def by_emit(connection: Connection) -> None:
        emit(connection, "order.placed", PARAMETERS, entity=("order", next(numbers) // _EVENTS_EACH))

    def by_keyed_enqueue(connection: Connection) -> None:
        enqueue(
            connection,
            to="Ayşe Yılmaz <ayse@example.com>",
            template="ORDER_CONFIRMED",
            parameters=PARAMETERS,
            idempotency_key=str(next(numbers)),
        )

    def by_keyed_emit(connection: Connection) -> None:
        number = next(numbers)
        entity = ("order", number // _EVENTS_EACH)
        emit(connection, "order.placed", PARAMETERS, entity=entity, idempotency_key=str(number))

    variants = [
        ("bare", None),
        ("enqueue", by_enqueue),
        ("emit", by_emit),
        ("enqueue with key", by_keyed_enqueue),
        ("emit with key", by_keyed_emit),
    ]
    awake, asleep = medians(made, variants, turns)
    return {
        "emit_vs_enqueue": added(awake, "emit", "enqueue"),
        "emit_vs_enqueue_asleep": added(asleep, "emit", "enqueue"),
        "with_idempotency_key": added(awake, "emit with key", "enqueue with key"),
    }


def events(count: int) -> Iterator[EventRequest]:
    """So many events, some of each order."""
    for number in range(count):
        yield {"type": "order.placed", "data": PARAMETERS, "entity": ("order", number // _EVENTS_EACH)}


def many(made: Stage, count: int, rounds: int) -> dict[str, float]:
    """Ratio of the rates of ``emit_many`` and ``enqueue_many``."""
    found: list[tuple[float, float]] = []
    with psycopg.connect(made.postgres.url) as connection:

        def seconds(write: Callable[[], object]) -> float:
            connection.execute("TRUNCATE email_messages, outbox_events, outbox_event_entities CASCADE")
            connection.commit()
            gc.collect()
            began = time.perf_counter()
            write()
            connection.commit()
            return time.perf_counter() - began

        for number in range(rounds):
            mails = seconds(lambda: enqueue_many(connection, messages(count)))
            emitted = seconds(lambda: emit_many(connection, events(count)))
            found.append((mails, emitted))
            print(f"many, round {number + 1}: emit {count / emitted:.0f}/s, enqueue {count / mails:.0f}/s", flush=True)
    return {"emit_many_vs_enqueue_many": pairwise(found)}


def main(arguments: list[str] | None = None) -> int:
    """Run it; 0 when every target is met."""
    options = parser("emit", "What emit adds to a transaction.")
    options.add_argument("--turns", type=int, default=2000)
    options.add_argument("--rows", type=int, default=MANY, help="of emit_many")
    options.add_argument("--rounds", type=int, default=5, help="of emit_many")
    chosen = options.parse_args(arguments)
    with stage() as made:
        ratios = one(made, chosen.turns) | many(made, chosen.rows, chosen.rounds)
    return report("emit", ratios, TARGETS, as_json=chosen.json, full_size=chosen.rows >= MANY)


if __name__ == "__main__":
    sys.exit(main())
