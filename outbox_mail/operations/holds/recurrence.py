"""Compute the occurrences of recurring maintenance windows."""

from __future__ import annotations

from datetime import datetime, timedelta
from typing import Any, Final

from psycopg import Connection

from outbox_mail.config.maintenance_windows import Period, read_window
from outbox_mail.errors import ConfigurationError, UsageError

_LONG_WINDOW: Final = timedelta(hours=12)


def find_first_occurrence(connection: Connection[Any], rule: str) -> tuple[str, datetime | None, datetime]:
    """Parse a recurrence rule and return its normalised text and the start and end of its first occurrence.

    The start is None if that occurrence has already begun. Raises ``UsageError`` describing the expected format.
    """
    try:
        window = read_window(rule)
    except ConfigurationError as error:
        raise UsageError("repeat", str(error), "A single date cannot repeat") from None
    [(now,)] = connection.execute("SELECT now()").fetchall()
    period = next(window.periods(now), None)
    if period is None:
        raise UsageError("repeat", "the window has no future occurrence", "Specify a future time")
    return window.text, None if period.starts_at <= now else period.starts_at, period.ends_at


def describe_long_window(repeats: str | None, ends_at: datetime | None) -> str:
    """Return a notice if the window lasts over 12 hours, which suggests a mistyped end. Otherwise return ``""``."""
    if repeats is None or ends_at is None or (window := read_window(repeats)).lasts <= _LONG_WINDOW:
        return ""
    ends = ends_at.astimezone(window.zone)
    return f" Each window lasts {window.lasts / timedelta(hours=1):g} h, until {ends:%a %H:%M}."


def find_next_occurrence(repeats: str, ended_at: datetime, now: datetime) -> Period | None:
    """Return the next occurrence after ``ended_at``, skipping missed ones, or None if there are no more."""
    periods = read_window(repeats).periods(max(ended_at, now))
    return next((period for period in periods if period.starts_at >= ended_at), None)
