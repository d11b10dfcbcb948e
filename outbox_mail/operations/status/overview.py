"""How the outbox stands, at a cost that does not grow with the table."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final, NamedTuple
from uuid import UUID

from psycopg import Connection
from psycopg.rows import args_row, class_row

from outbox_mail.events.destination_status import Standing, standings, unrouted
from outbox_mail.mail.outbox import MAIL
from outbox_mail.operations.holds.pause_resume import Hold, list_holds
from outbox_mail.operations.row_loading import any_cursor
from outbox_mail.operations.status.processes import Process, list_processes
from outbox_mail.outbox.db.timeouts import bounded
from outbox_mail.outbox.records import Outbox
from outbox_mail.outbox.stats.queue_counts import Counts, ages, count
from outbox_mail.outbox.status import Status

RECENT_FAILURES: Final = 10_000
TIMEOUT_SECONDS: Final = 10.0


@dataclass(frozen=True, slots=True)
class DeadLetters:
    """FAILED messages that are likely to have one cause."""

    provider: str | None
    """Who refused them, or was to get them; None: none was asked."""
    kind: str
    error_code: str
    messages: int
    first_failed_at: datetime
    last_failed_at: datetime


@dataclass(frozen=True, slots=True)
class Overview:
    """How things stand. Ages are in seconds by the database's clock; None where there is no such row."""

    at: datetime
    counts: Counts
    oldest_due_pending_age_seconds: float | None
    """Held messages don't count: somebody wanted them to wait."""
    oldest_sending_age_seconds: float | None
    failed_groups: Sequence[DeadLetters]
    """The newest 10,000 FAILED, the largest group first."""
    holds: Sequence[Hold]
    destinations: Sequence[Standing]
    """Those of integration events, whatever the channel."""
    unrouted_events: int
    """Emitted, and not seen by a relay yet; counted up to 100,001."""
    processes: Sequence[Process]
    """They serve all channels."""

    @property
    def failed_by_code(self) -> Mapping[str, int]:
        """Of the newest 10,000 FAILED."""
        found: Counter[str] = Counter()
        for group in self.failed_groups:
            found[group.error_code] += group.messages
        return dict(found.most_common())

    def as_json(self) -> dict[str, Any]:
        """As both faces tell it to scripts."""
        return {
            "at": self.at,
            "messages": {name.value: number for name, number in self.counts.by_status().items()},
            "pending": self.counts.pending(),
            "oldest_due_pending_age_seconds": self.oldest_due_pending_age_seconds,
            "oldest_sending_age_seconds": self.oldest_sending_age_seconds,
            "failed_by_code": self.failed_by_code,
            "failed_groups": self.failed_groups,
            "holds": self.holds,
            "destinations": self.destinations,
            "unrouted_events": self.unrouted_events,
            "processes": self.processes,
        }


def overview(connection: Connection[Any], outbox: Outbox = MAIL) -> Overview:
    """Count and measure. Reads partial indexes only, a bounded number of entries of each; locks nothing.

    Raises ``OutboxMailError`` when the database needs longer than 10 s for one of the questions.
    """
    with bounded(connection, TIMEOUT_SECONDS, advice="See what keeps the database busy: outbox-mail doctor"):
        measured = ages(connection, outbox)
        return Overview(
            at=measured.at,
            counts=count(connection, outbox),
            oldest_due_pending_age_seconds=measured.oldest_due_pending_seconds,
            oldest_sending_age_seconds=measured.oldest_sending_seconds,
            failed_groups=_failed_groups(connection, outbox),
            holds=list_holds(connection, outbox),
            destinations=standings(connection),
            unrouted_events=unrouted(connection).events,
            processes=list_processes(connection),
        )


class Failed(NamedTuple):
    """As much of a FAILED message as is nobody's secret."""

    id: UUID
    kind: str
    error_code: str
    failed_at: datetime


def newest_failed(connection: Connection[Any], outbox: Outbox = MAIL, *, limit: int) -> list[Failed]:
    """The latest first."""
    with any_cursor(connection, args_row(Failed)) as cursor:
        return cursor.execute(
            f"""SELECT m.id, m.{outbox.kind}, m.error_code, m.failed_at FROM {outbox.table} m
                WHERE m.status = '{Status.FAILED}' ORDER BY m.failed_at DESC, m.id DESC LIMIT %s""",
            [limit],
        ).fetchall()


def _failed_groups(connection: Connection[Any], outbox: Outbox) -> list[DeadLetters]:
    provider = outbox.route or "provider"
    with connection.cursor(row_factory=class_row(DeadLetters)) as cursor:
        return cursor.execute(
            f"""SELECT provider, kind, error_code, count(*) AS messages, min(failed_at) AS first_failed_at,
                    max(failed_at) AS last_failed_at
                FROM (SELECT m.{provider} AS provider, m.{outbox.kind} AS kind, m.error_code, m.failed_at
                    FROM {outbox.table} m WHERE m.status = '{Status.FAILED}'
                    ORDER BY m.failed_at DESC LIMIT {RECENT_FAILURES}) newest
                GROUP BY 1, 2, 3 ORDER BY 4 DESC, 3, 2, 1"""
        ).fetchall()
