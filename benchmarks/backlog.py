"""What millions of rows that need nothing cost those that do, and what a transaction that stays open costs.

Two databases on one server take turns: one with 10,000 due rows, the other with as many and 5 million SENT, 1 million
scheduled for later and 100,000 paused. Timed are the functions that relay and workers call, on sessions as theirs. Then
relay, worker and sink drain a backlog that never ends on the large one, without and with a transaction left open.
"""

from __future__ import annotations

import statistics
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, Final
from uuid import UUID

import psycopg

from benchmarks import seed_data, service
from benchmarks.harness import AtLeast, AtMost, Target, pairwise, parser, report
from benchmarks.infrastructure import Stage, stage
from benchmarks.service import Journal
from outbox_mail import Priority, enqueue_many
from outbox_mail.mail.outbox import MAIL
from outbox_mail.operations.migrate import migrate
from outbox_mail.outbox import relay_queries, transitions
from outbox_mail.outbox.db.pool import Database
from outbox_mail.outbox.records import Acceptance
from outbox_mail.outbox.signals import Signals
from outbox_mail.settings import load_settings
from relay.database import build_session_factory

TARGETS: Final[Mapping[str, Target]] = {
    "fetch": AtMost(1.25),
    "claim": AtMost(1.25),
    "sent": AtMost(1.25),
    "together": AtMost(1.25),
    "open_transaction": AtLeast(0.5),
}
MILLIONS: Final = 5.0
OPEN_SECONDS: Final = 120.0
STOCK: Final = 10_000
_BATCH: Final = 100
_TOGETHER: Final = 10
_ROLLING: Final = 5
"""Rounds before the first that counts: statements are prepared, caches are filled."""
_LAST_SECONDS: Final = 20.0
"""The end of the time with the open transaction, which is the worst of it and is what counts."""
_WITHOUT_SECONDS: Final = 12.0
_AHEAD: Final = 3000
"""Rows that wait while the backlog is drained, at least."""

Times = dict[str, float]
"""Step → the median of its seconds in one round."""


def enlarge(url: str, millions: float) -> None:
    """Add what needs nothing now: for each 5 million SENT, 1 million for later and 100,000 paused."""
    with psycopg.connect(url) as connection:
        row = connection.execute(
            "INSERT INTO outbox_holds (scope, value, reason, held_by) "
            "VALUES ('template', 'PAUSED', 'b', 'b') RETURNING id"
        ).fetchone()
    assert row is not None
    sent = round(millions * 1e6)
    seed_data.fill(
        url,
        seed_data.Rows(sent, f"now() - ({sent} - n + 600) * interval '1 second'", seed_data.SENT),
        seed_data.Rows(
            sent // 5,
            "now() - interval '1 hour'",
            dict.fromkeys(("send_at", "due_at"), "now() + n * interval '1 minute'"),
        ),
        seed_data.Rows(
            sent // 50,
            "now() - n * interval '1 second'",
            {"template": "'PAUSED'", "due_at": "at", "hold_id": str(row[0])},
        ),
    )


@dataclass
class Side:
    """One database, as relay and worker see it."""

    relay: psycopg.Connection[Any]
    worker: psycopg.Connection[Any]
    rounds: list[Times] = field(default_factory=list)

    def one_round(self) -> Times:
        """Fetch a batch as the relay does, claim and accept its rows as a worker does; each step without its COMMIT."""
        with self.relay.transaction():
            began = time.perf_counter()
            out = relay_queries.count_published(self.relay, MAIL, bound=2000)
            room = {priority: 2000 - out.counts.get(priority, 0) for priority in Priority}
            taken = relay_queries.take_due_rows(self.relay, MAIL, room, limit=_BATCH, provider="smtp")
            fetched = time.perf_counter() - began
        ids = [UUID(row.id) for row in taken.rows]
        if len(ids) != _BATCH:
            raise RuntimeError(f"{len(ids)} of {_BATCH} rows were due")
        single, rest = ids[: _BATCH // 2], ids[_BATCH // 2 :]
        groups = [rest[start : start + _TOGETHER] for start in range(0, len(rest), _TOGETHER)]
        with self.worker.transaction():
            claimed = [_seconds(self._claim, each) for each in single]
        with self.worker.transaction():
            accepted = [_seconds(self._accept, each) for each in single]
        with self.worker.transaction():
            both = [_seconds(self._claim_and_accept, *group) for group in groups]
        return {
            "fetch": fetched,
            "claim": statistics.median(claimed),
            "sent": statistics.median(accepted),
            "together": statistics.median(both),
        }

    def _claim(self, id_: UUID) -> None:
        if transitions.claim(self.worker, MAIL, id_, provider="smtp") is None:
            raise RuntimeError("a row could not be claimed")

    def _accept(self, id_: UUID) -> None:
        if not transitions.accept_all(self.worker, MAIL, [Acceptance(id_, "smtp", "SINK")]):
            raise RuntimeError("a row could not become SENT")

    def _claim_and_accept(self, *ids: UUID) -> None:
        """As senders do that have something to write at the same moment."""
        claimed = transitions.claim_all(self.worker, MAIL, ids, provider="smtp")
        accepted = transitions.accept_all(self.worker, MAIL, [Acceptance(id_, "smtp", "SINK") for id_ in claimed])
        if len(accepted) != len(ids):
            raise RuntimeError("some rows could not be claimed, or could not become SENT")


def _seconds(do: Callable[..., None], *ids: UUID) -> float:
    began = time.perf_counter()
    do(*ids)
    return time.perf_counter() - began


@contextmanager
def side(url: str) -> Iterator[Side]:
    """Sessions of the relay's and the worker's kind on a database that has the stock."""
    with psycopg.connect(url) as connection:
        enqueue_many(connection, (service.mail("a@example.com") for _ in range(STOCK)))
        connection.commit()
        connection.autocommit = True
        connection.execute("VACUUM (ANALYZE) email_messages")
    database = Database(url, Signals(), process="worker", pool_size=1, timeout_seconds=10)
    try:
        with (
            build_session_factory(load_settings(database_url=url)).open() as relay,
            database.connection() as worker,
        ):
            yield Side(relay, worker)
    finally:
        database.close()


def statements(large: str, small: str, count: int) -> dict[str, float]:
    """Ratios of the large database's times to the small one's."""
    with side(large) as here, side(small) as there:
        for number in range(-_ROLLING, count):
            for each in (here, there) if number % 2 else (there, here):
                times = each.one_round()
                if number >= 0:
                    each.rounds.append(times)
        for name, each in (("large", here), ("small", there)):
            medians = {step: statistics.median(times[step] for times in each.rounds) for step in each.rounds[0]}
            print(f"{name}: " + ", ".join(f"{step} {1000 * t:.3f} ms" for step, t in medians.items()), flush=True)
    return {
        step: pairwise([(one[step], other[step]) for one, other in zip(here.rounds, there.rounds, strict=True)])
        for step in here.rounds[0]
    }


@dataclass
class Load:
    """A backlog that is drained and never ends."""

    connection: psycopg.Connection[Any]
    journal: Journal
    asked: int = 0

    def run(self, seconds: float) -> float:
        """Mails a second that the sink accepted, while more are asked for as they go."""
        began, before = time.perf_counter(), self._seen()
        while (past := time.perf_counter() - began) < seconds:
            if self.asked - self._seen() < _AHEAD:
                enqueue_many(self.connection, (service.mail("a@example.com") for _ in range(1000)))
                self.connection.commit()
                self.asked += 1000
            else:
                time.sleep(0.1)
        return (self._seen() - before) / past

    def _seen(self) -> int:
        return self.journal.look()


def open_transaction(made: Stage, open_seconds: float) -> dict[str, float]:
    """Ratios of the throughput with a transaction left open to that without, before and after it."""
    with (
        service.sink(made) as sink,
        psycopg.connect(made.postgres.url) as producer,
        psycopg.connect(made.postgres.url) as reader,
    ):
        reader.isolation_level = psycopg.IsolationLevel.REPEATABLE_READ
        given = service.environment(made, sink.port)
        with service.relay(made, given), service.worker(made, given):
            load = Load(producer, sink.journal)
            load.run(5)
            before = load.run(_WITHOUT_SECONDS)
            reader.execute("SELECT count(*) FROM (SELECT FROM email_messages LIMIT 1) one")
            first = load.run(open_seconds - _LAST_SECONDS)
            last = load.run(_LAST_SECONDS)
            reader.rollback()
            after = load.run(_WITHOUT_SECONDS)
    without = (before + after) / 2
    print(
        f"mails a second: {before:.0f} without, {first:.0f} with the transaction open, {last:.0f} in its last "
        f"{_LAST_SECONDS:g} s, {after:.0f} after it"
    )
    return {"open_transaction": last / without}


def main(arguments: list[str] | None = None) -> int:
    """Run it; 0 when every target is met."""
    options = parser("backlog", "Millions of rows that need nothing, and a transaction that stays open.")
    options.add_argument(
        "--millions", type=float, default=MILLIONS, help="of SENT rows; the targets count at the default only"
    )
    options.add_argument("--open-seconds", type=float, default=OPEN_SECONDS, help="at least 20; likewise")
    options.add_argument("--rounds", type=int, default=60, help=f"of {_BATCH} rows")
    chosen = options.parse_args(arguments)
    began = time.perf_counter()
    with stage() as made:
        made.postgres.create_database("small")
        small = made.postgres.url_for("small")
        migrate(small)
        enlarge(made.postgres.url, chosen.millions)
        print(f"filled in {time.perf_counter() - began:.0f} s", flush=True)
        ratios = statements(made.postgres.url, small, chosen.rounds) | open_transaction(made, chosen.open_seconds)
    full_size = chosen.millions >= MILLIONS and chosen.open_seconds >= OPEN_SECONDS
    return report("backlog", ratios, TARGETS, as_json=chosen.json, full_size=full_size)


if __name__ == "__main__":
    sys.exit(main())
