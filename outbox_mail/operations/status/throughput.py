"""What was sent in the last hours and days: throughput, failures, waiting time, and how long providers took."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final

from psycopg import Connection
from psycopg.rows import class_row

from outbox_mail.constants import LATELY_MINUTES

_COUNTED: Final = ("sent", "failed", "retried")


@dataclass(frozen=True, slots=True)
class Minutes:
    """What one provider of a channel did in one period."""

    at: datetime
    """When the period began."""
    channel: str
    provider: str
    """Or the destination of events; empty for messages that failed before anybody was asked."""
    sent: int
    failed: int
    """Ended FAILED."""
    retried: int
    """Attempts that failed, and were or will be repeated."""
    waited_seconds: float | None
    """From due until a worker had them, on average over those sent; None: none was."""
    send_seconds: float | None
    """How long the provider took for each, likewise."""


def minutes(connection: Connection[Any], *, since: datetime, step_seconds: int = 60) -> Sequence[Minutes]:
    """One row for each period of ``step_seconds``, channel and provider in which something happened, the oldest first.

    Steps are whole minutes. Workers write every few seconds; retention leaves 14 days.
    """
    with connection.cursor(row_factory=class_row(Minutes)) as cursor:
        return cursor.execute(
            """SELECT date_bin(make_interval(secs => %(step)s), m.at, '2000-01-01Z') AS at, m.channel, m.provider,
                    sum(m.sent)::bigint AS sent, sum(m.failed)::bigint AS failed, sum(m.retried)::bigint AS retried,
                    sum(m.waited_seconds) / nullif(sum(m.sent), 0)::float8 AS waited_seconds,
                    sum(m.send_seconds) / nullif(sum(m.sent), 0)::float8 AS send_seconds
                FROM outbox_minutes m WHERE m.at >= %(since)s GROUP BY 1, 2, 3 ORDER BY 1, 2, 3""",
            {"step": max(60, step_seconds), "since": since},
        ).fetchall()


@dataclass(frozen=True, slots=True)
class Lately:
    """What one provider did in the last ``LATELY_MINUTES``, beside what is usual: its averages of the day before."""

    provider: str
    sent: int
    failed: int
    retried: int
    waited_seconds: float | None
    usually_waited_seconds: float | None
    send_seconds: float | None
    usually_send_seconds: float | None


def lately(connection: Connection[Any], channel: str = "mail") -> Sequence[Lately]:
    """One row for each provider that was at work within the day, by name."""
    period = f"interval '{LATELY_MINUTES} min'"

    def average(column: str, which: str) -> str:
        return f"sum(m.{column}) FILTER (WHERE {which}) / nullif(sum(m.sent) FILTER (WHERE {which}), 0)::float8"

    now, before = (f"m.at {sign} now() - {period}" for sign in (">", "<="))
    with connection.cursor(row_factory=class_row(Lately)) as cursor:
        return cursor.execute(
            f"""SELECT m.provider,
                    {", ".join(f"coalesce(sum(m.{n}) FILTER (WHERE {now}), 0)::bigint AS {n}" for n in _COUNTED)},
                    {average("waited_seconds", now)} AS waited_seconds,
                    {average("waited_seconds", before)} AS usually_waited_seconds,
                    {average("send_seconds", now)} AS send_seconds,
                    {average("send_seconds", before)} AS usually_send_seconds
                FROM outbox_minutes m WHERE m.channel = %s AND m.at > now() - interval '1 day' - {period}
                GROUP BY 1 ORDER BY 1""",
            [channel],
        ).fetchall()
