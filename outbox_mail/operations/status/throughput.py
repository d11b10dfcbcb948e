"""Recent delivery statistics: throughput, failures, queue time and provider latency."""

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final, cast

from psycopg import Connection
from psycopg.rows import class_row

from outbox_mail.constants import RECENT_MINUTES

_COUNTERS: Final = ("sent", "failed", "retried")


@dataclass(frozen=True, slots=True)
class ThroughputBucket:
    """The delivery statistics of one email provider or event destination during one time interval."""

    at: datetime
    """The start of the time interval that these statistics cover."""
    channel: str
    provider: str
    """The provider or event destination. Empty for messages that failed before reaching one."""
    sent: int
    failed: int
    """The number of messages that became FAILED."""
    retried: int
    """The number of failed attempts that were or will be retried."""
    waited_seconds: float | None
    """The average time that a sent message waited for a worker after becoming due, or None if nothing was sent."""
    send_seconds: float | None
    """The mean provider latency for sent messages, or None if none was sent."""


def read_throughput(
    connection: Connection[Any], *, since: datetime, step_seconds: int = 60
) -> Sequence[ThroughputBucket]:
    """Return each provider's delivery statistics, grouped into time intervals, oldest first.

    ``step_seconds`` is the length of an interval, with a minimum of one minute. Intervals without activity are
    omitted. Workers write statistics every few seconds, and the statistics are kept for 14 days.
    """
    with connection.cursor(row_factory=class_row(ThroughputBucket)) as cursor:
        return cursor.execute(
            """SELECT date_bin(make_interval(secs => %(step)s), m.at, '2000-01-01Z') AS at, m.channel, m.provider,
                    sum(m.sent)::bigint AS sent, sum(m.failed)::bigint AS failed, sum(m.retried)::bigint AS retried,
                    sum(m.waited_seconds) / nullif(sum(m.sent), 0)::float8 AS waited_seconds,
                    sum(m.send_seconds) / nullif(sum(m.sent), 0)::float8 AS send_seconds
                FROM outbox_minutes m WHERE m.at >= %(since)s GROUP BY 1, 2, 3 ORDER BY 1, 2, 3""",
            {"step": max(60, step_seconds), "since": since},
        ).fetchall()


def find_activity_start(connection: Connection[Any], *, since: datetime) -> datetime | None:
    """Return the first minute with statistics from ``since`` on, or else the last one before it, or else None."""
    [(started_at,)] = connection.execute(
        "SELECT coalesce((SELECT min(at) FROM outbox_minutes WHERE at >= %s), (SELECT max(at) FROM outbox_minutes))",
        [since],
    )
    return cast("datetime | None", started_at)


@dataclass(frozen=True, slots=True)
class RecentProviderStats:
    """A provider's statistics for the last few minutes, with its averages over the preceding day as a baseline."""

    provider: str
    sent: int
    failed: int
    retried: int
    waited_seconds: float | None
    usually_waited_seconds: float | None
    send_seconds: float | None
    usually_send_seconds: float | None


def read_latest_send_seconds(connection: Connection[Any], provider: str) -> float | None:
    """Return an email provider's mean latency in the last minute in which it accepted an email, if that was recent."""
    [(seconds,)] = connection.execute(
        f"""SELECT (SELECT m.send_seconds / m.sent::float8 FROM outbox_minutes m
            WHERE m.channel = 'mail' AND m.provider = %s AND m.sent > 0
                AND m.at > now() - interval '{RECENT_MINUTES} min'
            ORDER BY m.at DESC LIMIT 1)""",
        [provider],
    )
    return cast("float | None", seconds)


def read_recent_stats(connection: Connection[Any], channel: str = "mail") -> Sequence[RecentProviderStats]:
    """Return recent statistics for each provider that was active in the last day, sorted by name."""
    period = f"interval '{RECENT_MINUTES} min'"

    def build_average_sql(column: str, period_sql: str) -> str:
        return (
            f"sum(m.{column}) FILTER (WHERE {period_sql}) / nullif(sum(m.sent) FILTER (WHERE {period_sql}), 0)::float8"
        )

    now = f"m.at > now() - {period}"
    before = f"m.at <= now() - {period}"
    totals = ", ".join(f"coalesce(sum(m.{name}) FILTER (WHERE {now}), 0)::bigint AS {name}" for name in _COUNTERS)
    with connection.cursor(row_factory=class_row(RecentProviderStats)) as cursor:
        return cursor.execute(
            f"""SELECT m.provider,
                    {totals},
                    {build_average_sql("waited_seconds", now)} AS waited_seconds,
                    {build_average_sql("waited_seconds", before)} AS usually_waited_seconds,
                    {build_average_sql("send_seconds", now)} AS send_seconds,
                    {build_average_sql("send_seconds", before)} AS usually_send_seconds
                FROM outbox_minutes m WHERE m.channel = %s AND m.at > now() - interval '1 day' - {period}
                GROUP BY 1 ORDER BY 1""",
            [channel],
        ).fetchall()
