"""What enqueue adds to a producer's transaction, against a second domain row, a hand-written INSERT, and raw COPY.

A transaction is an INSERT of one order and a COMMIT, on SQLAlchemy with psycopg and a PostgreSQL with fsync. Its
variants take turns, and what one adds is the difference of its median and that of the bare transaction.
"""

from __future__ import annotations

import gc
import math
import statistics
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Final
from uuid import uuid4

import psycopg
from psycopg.types.json import Jsonb
from sqlalchemy import (
    Column,
    Connection,
    DateTime,
    Integer,
    MetaData,
    Numeric,
    Table,
    Text,
    create_engine,
    func,
    insert,
)
from uuid_utils import uuid7

from benchmarks.harness import AtLeast, AtMost, Target, pairwise, parser, report
from benchmarks.infrastructure import Stage, stage
from outbox_mail import MessageRequest, Priority, enqueue, enqueue_many
from outbox_mail.mail.request import build_message_row
from outbox_mail.mail.tables import email_messages
from outbox_mail.outbox import relay_state

TARGETS: Final[Mapping[str, Target]] = {
    "added_vs_domain_row": AtMost(1.5),
    "added_vs_core_insert": AtMost(1.2),
    "many_vs_copy": AtLeast(0.6),
}
MANY: Final = 100_000
_LINE: Final = {"sku": "A-1024", "title": "Blue cotton shirt, long sleeves", "quantity": 2, "price": "24.90"}
PARAMETERS: Final = {"order_number": "A-1", "customer": "Ayşe Yılmaz", "lines": [_LINE] * 26}
"""About 2.5 KB of JSON."""
_TO: Final = "Ayşe Yılmaz <ayse@example.com>"
_ROLLING: Final = 20
"""Turns before the first that counts: statements are prepared, caches are filled."""

_NOISE: Final = 0.03
"""A difference below this part of the whole is taken for noise."""

_metadata: Final = MetaData()
orders: Final = Table(
    "bench_orders",
    _metadata,
    Column("id", Integer, primary_key=True),
    Column("customer", Text, nullable=False, index=True),
    Column("total", Numeric(12, 2), nullable=False),
    Column("created_at", DateTime(timezone=True), server_default=func.now()),
)

Added = Callable[[Connection], object]


def order(connection: Connection) -> None:
    """One domain row."""
    connection.execute(insert(orders), {"customer": "ayse@example.com", "total": "49.80"})


def by_enqueue(connection: Connection) -> None:
    """What this library does."""
    enqueue(connection, to=_TO, template="ORDER_CONFIRMED", parameters=PARAMETERS)


def by_core(connection: Connection) -> None:
    """The same row as somebody would write it by hand: nothing is checked, no doorbell rings."""
    row = {"id": str(uuid7()), "to": [_TO], "template": "ORDER_CONFIRMED", "parameters": PARAMETERS}
    connection.execute(insert(email_messages), row | {"priority": int(Priority.NORMAL), "schema_version": 1})


_READY: Final = build_message_row({"to": _TO, "template": "ORDER_CONFIRMED", "parameters": PARAMETERS})
_names: Final = ", ".join(f'"{name}"' for name in _READY)
_READY_SQL: Final = f"INSERT INTO email_messages ({_names}) VALUES ({', '.join(f'%({name})s' for name in _READY)})"


def by_driver(connection: Connection) -> None:
    """The floor: the same row by the driver alone, prepared, all values made before; no check, no doorbell."""
    driver: Any = connection.connection.driver_connection
    driver.execute(_READY_SQL, _READY | {"id": str(uuid7())})


def seconds_of(connection: Connection, added: Added | None) -> float:
    """One transaction."""
    began = time.perf_counter()
    order(connection)
    if added is not None:
        added(connection)
    connection.commit()
    return time.perf_counter() - began


def added_ratios(awake: Mapping[str, float], asleep: Mapping[str, float]) -> dict[str, float]:
    """From the medians of the transactions."""
    return {
        "added_vs_domain_row": added(asleep, "enqueue", "row"),
        "added_vs_core_insert": added(awake, "enqueue", "core"),
        "added_awake_vs_domain_row": added(awake, "enqueue", "row"),
        "floor_vs_domain_row": added(awake, "driver", "row"),
    }


def added(seconds: Mapping[str, float], whose: str, peer: str) -> float:
    """What it adds to the bare transaction, over what the peer adds; not a number where that is lost in noise."""
    bare = seconds["bare"]
    cost = seconds[peer] - bare
    return (seconds[whose] - bare) / cost if cost > _NOISE * bare else math.nan


def medians(made: Stage, variants: Sequence[tuple[str, Added | None]], turns: int) -> tuple[dict[str, float], ...]:
    """Seconds of a transaction with each variant: while the relay is awake, and while producers must ring for it.

    The relay's state changes each turn. Who begins a turn changes, so that nobody always follows the same other.
    """
    engine = create_engine(made.postgres.url.replace("postgresql://", "postgresql+psycopg://"))
    _metadata.create_all(engine)
    times: dict[bool, dict[str, list[float]]] = {s: {name: [] for name, _ in variants} for s in (False, True)}
    with engine.connect() as connection, psycopg.connect(made.postgres.url, autocommit=True) as relay:
        for turn in range(-_ROLLING, turns):
            asleep = turn % 2 == 1
            relay_state.set_asleep(relay, asleep=asleep)
            begins = turn // 2 % len(variants)
            order(connection)  # the first after another session's commit, whoever it would have been
            connection.commit()
            for name, added in (*variants[begins:], *variants[:begins]):
                seconds = seconds_of(connection, added)
                if turn >= 0:
                    times[asleep][name].append(seconds)
    engine.dispose()
    found = tuple({name: statistics.median(t) for name, t in times[state].items()} for state in (False, True))
    for state, by_name in zip(("awake", "asleep"), found, strict=True):
        print(f"relay {state}: " + ", ".join(f"{name} {seconds * 1000:.2f} ms" for name, seconds in by_name.items()))
    return found


def one(made: Stage, turns: int) -> dict[str, float]:
    """Ratios of one message in a transaction.

    While the relay is asleep, enqueue rings the doorbell; these turns count against the second domain row. The
    hand-written INSERT rings none, and is compared with enqueue while the relay is awake.
    """
    variants = [("bare", None), ("row", order), ("core", by_core), ("driver", by_driver), ("enqueue", by_enqueue)]
    return added_ratios(*medians(made, variants, turns))


def messages(count: int) -> Iterator[MessageRequest]:
    """So many requests, with the parameters that all share."""
    for _ in range(count):
        yield {"to": _TO, "template": "ORDER_CONFIRMED", "parameters": PARAMETERS}


def by_copy(connection: psycopg.Connection[Any], count: int) -> None:
    """Raw COPY of the same rows as a producer would write it: values in, psycopg's own adaptation."""
    names = 'COPY email_messages (id, "to", template, parameters, priority, schema_version) FROM STDIN'
    with connection.cursor() as cursor, cursor.copy(names.encode()) as copy:
        for _ in range(count):
            copy.write_row((uuid4(), [_TO], "ORDER_CONFIRMED", Jsonb(PARAMETERS), int(Priority.NORMAL), 1))


def many(made: Stage, count: int, rounds: int) -> dict[str, float]:
    """Ratios of rates of ``enqueue_many`` and COPY."""
    copies: list[tuple[float, float]] = []
    with psycopg.connect(made.postgres.url) as connection:

        def seconds(write: Callable[[], object]) -> float:
            connection.execute("TRUNCATE email_messages CASCADE")
            connection.commit()
            gc.collect()
            began = time.perf_counter()
            write()
            connection.commit()
            return time.perf_counter() - began

        for number in range(rounds):
            copied = seconds(lambda: by_copy(connection, count))
            mine = seconds(lambda: enqueue_many(connection, messages(count)))
            copies.append((copied, mine))
            rates = f"enqueue_many {count / mine:.0f}/s, COPY of values {count / copied:.0f}/s"
            print(f"many, round {number + 1}: {rates}", flush=True)
    return {"many_vs_copy": pairwise(copies)}


def main(arguments: list[str] | None = None) -> int:
    """Run it; 0 when every target is met."""
    options = parser("enqueue", "What enqueue adds to a transaction.")
    options.add_argument("--turns", type=int, default=2000)
    options.add_argument(
        "--rows", type=int, default=MANY, help="of enqueue_many; the target counts at the default only"
    )
    options.add_argument("--rounds", type=int, default=3, help="of enqueue_many")
    chosen = options.parse_args(arguments)
    with stage() as made:
        ratios = one(made, chosen.turns) | many(made, chosen.rows, chosen.rounds)
    return report("enqueue", ratios, TARGETS, as_json=chosen.json, full_size=chosen.rows >= MANY)


if __name__ == "__main__":
    sys.exit(main())
