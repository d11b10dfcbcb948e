"""Retention against a raw batched DELETE, and what claims notice of it.

Slices of old SENT rows, told apart by their age, are removed by turns: by ``retain_mail`` with the settings' defaults,
and by a DELETE in batches of the same size that does nothing else. Then rows are claimed one after the other while
nothing else happens, and while a slice is removed.
"""

from __future__ import annotations

import statistics
import sys
import threading
import time
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final
from uuid import UUID

import psycopg

from benchmarks import seed_data, service
from benchmarks.harness import AtLeast, AtMost, Target, pairwise, parser, report
from benchmarks.infrastructure import Stage, stage
from outbox_mail import enqueue_many
from outbox_mail.mail.attachments.stores import Stores
from outbox_mail.mail.outbox import MAIL
from outbox_mail.mail.retention import retain_mail
from outbox_mail.outbox import transitions
from outbox_mail.outbox.records import Acceptance
from outbox_mail.outbox.signals import Signals
from outbox_mail.settings import Settings

TARGETS: Final[Mapping[str, Target]] = {"vs_raw_delete": AtLeast(0.7), "claim_p50_vs_idle": AtMost(2)}
SLICE: Final = 60_000
ROUNDS: Final = 6
_BATCH: Final = Settings.model_fields["retention_batch_size"].default
_FIRST_DAYS: Final = 1000
"""The age of the oldest slice; each next one is ten days younger."""
_RAW: Final = """
DELETE FROM email_messages WHERE id IN (
    SELECT id FROM email_messages WHERE status = 'SENT' AND sent_at < now() - make_interval(days => %s) LIMIT %s)"""

Connection = psycopg.Connection[Any]


def older_than_days(number: int) -> int:
    """What slice ``number`` and those before it exceed, and no later one."""
    return _FIRST_DAYS - 10 * number - 5


def add_slices(url: str, count: int, size: int) -> None:
    """Old SENT rows, a slice a day, ten days between two."""
    seed_data.fill(
        url,
        *(
            seed_data.Rows(
                size, f"now() - interval '{_FIRST_DAYS - 10 * number} days' + n * interval '0.5 s'", seed_data.SENT
            )
            for number in range(count)
        ),
    )


def ours(connection: Connection, number: int) -> int:
    """Remove a slice as the hourly task does; returns how many rows."""
    return retain_mail(
        connection,
        Stores([]),
        Signals(),
        sent_days=older_than_days(number),
        failed_days=older_than_days(number),
        batch_size=_BATCH,
        archive=False,
    )


def raw(connection: Connection, number: int) -> int:
    """Remove a slice with nothing around the DELETE; returns how many rows."""
    total = 0
    while count := connection.execute(_RAW.encode(), [older_than_days(number), _BATCH]).rowcount:
        total += count
    return total


def rate(connection: Connection, remove: Callable[[Connection, int], int], number: int, size: int) -> float:
    """Rows a second; what it leaves is vacuumed afterwards, so that nobody finds the dead rows of another."""
    began = time.perf_counter()
    removed = remove(connection, number)
    seconds = time.perf_counter() - began
    if removed != size:
        raise RuntimeError(f"{removed} of {size} rows were removed")
    connection.execute("VACUUM email_messages")
    return size / seconds


def rates(connection: Connection, size: int, rounds: int) -> list[tuple[float, float]]:
    """Rates of both on slices of one size, taking turns."""
    found = []
    for number in range(0, 2 * rounds, 2):
        pair = [(0, ours), (1, raw)] if number % 4 else [(1, ours), (0, raw)]
        measured = {
            remove.__name__: rate(connection, remove, number + place, size)
            for place, remove in sorted(pair, key=lambda each: each[0])
        }
        found.append((measured["ours"], measured["raw"]))
        print(f"retention {measured['ours']:.0f} rows/s, raw DELETE {measured['raw']:.0f} rows/s", flush=True)
    return found


def claims(connection: Connection, ids: list[UUID], enough: Callable[[], bool]) -> float:
    """The median of the seconds of claims, one after the other; each row is made SENT before the next."""
    times = []
    while not enough():
        id_ = ids.pop()
        began = time.perf_counter()
        claimed = transitions.claim(connection, MAIL, id_, provider="smtp")
        times.append(time.perf_counter() - began)
        if claimed is None:
            raise RuntimeError("a row could not be claimed")
        transitions.accept_all(connection, MAIL, [Acceptance(id_, "smtp", "SINK")])
    return statistics.median(times)


def meanwhile(made: Stage, first: int, rounds: int) -> list[tuple[float, float]]:
    """Medians of claims while a slice is removed, and before that while none is."""
    found = []
    with (
        psycopg.connect(made.postgres.url, autocommit=True) as worker,
        psycopg.connect(made.postgres.url, autocommit=True) as keeper,
    ):
        for number in range(first, first + rounds):
            ids = enqueue_many(worker, (service.mail("a@example.com") for _ in range(10_000)))
            idle = claims(worker, ids, partial(_is_past, time.monotonic() + 1.5))
            removing = threading.Thread(target=ours, args=(keeper, number))
            removing.start()
            busy = claims(worker, ids, partial(_has_ended, removing))
            removing.join()
            keeper.execute("VACUUM email_messages")
            found.append((busy, idle))
            print(f"claim p50 {1000 * busy:.3f} ms with retention, {1000 * idle:.3f} ms idle", flush=True)
    return found


def _is_past(moment: float) -> bool:
    return time.monotonic() > moment


def _has_ended(thread: threading.Thread) -> bool:
    return not thread.is_alive()


def main(arguments: list[str] | None = None) -> int:
    """Run it; 0 when every target is met."""
    options = parser("retention", "Retention against a raw batched DELETE, and claims meanwhile.")
    options.add_argument("--rows", type=int, default=SLICE, help="in a slice; the targets count at the default only")
    options.add_argument("--rounds", type=int, default=ROUNDS)
    chosen = options.parse_args(arguments)
    with stage() as made, psycopg.connect(made.postgres.url, autocommit=True) as connection:
        add_slices(made.postgres.url, 3 * chosen.rounds, chosen.rows)
        removals = rates(connection, chosen.rows, chosen.rounds)
        waits = meanwhile(made, 2 * chosen.rounds, chosen.rounds)
    ratios = {"vs_raw_delete": pairwise(removals), "claim_p50_vs_idle": pairwise(waits)}
    return report("retention", ratios, TARGETS, as_json=chosen.json, full_size=chosen.rows >= SLICE)


if __name__ == "__main__":
    sys.exit(main())
