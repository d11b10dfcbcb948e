"""Compute the occurrences of recurring maintenance windows."""

from collections.abc import Iterator
from datetime import datetime, timedelta
from typing import Any, Final

from psycopg import Connection

from outbox_mail.config.maintenance_windows import Period, parse_maintenance_window
from outbox_mail.errors import ConfigurationError, UsageError

_LONG_WINDOW: Final = timedelta(hours=12)


def find_first_occurrence(connection: Connection[Any], rule: str) -> tuple[str, datetime | None, datetime]:
    """Parse a recurrence rule and return ``(normalised rule, start, end)`` for its first occurrence.

    The start is None if that occurrence has already begun. Raises ``UsageError`` if the rule is invalid.
    """
    try:
        window = parse_maintenance_window(rule)
    except ConfigurationError as error:
        raise UsageError(
            "repeat",
            str(error),
            "For a one-off window, use --from and --until instead",
            console_advice="For a one-off window, use Start and End instead",
        ) from None
    [(now,)] = connection.execute("SELECT now()").fetchall()
    period = _join_adjoining(window.iter_occurrences(now))
    if period is None:
        raise UsageError("repeat", "the window has no future occurrence", "Specify a future time")
    starts_at = period.starts_at if period.starts_at > now else None
    return window.text, starts_at, period.ends_at


def format_long_maintenance_warning(repeats: str | None, ends_at: datetime | None) -> str:
    """Return a warning if a recurring maintenance window lasts over 12 hours, or an empty string otherwise.

    A window of that length often means that the end time was mistyped.
    """
    if repeats is None or ends_at is None:
        return ""
    window = parse_maintenance_window(repeats)
    if window.lasts <= _LONG_WINDOW:
        return ""
    ends = ends_at.astimezone(window.zone)
    return f" Each window lasts {window.lasts / timedelta(hours=1):g} h, until {ends:%a %H:%M}."


def find_next_occurrence(repeats: str, ended_at: datetime, now: datetime) -> Period | None:
    """Return the next occurrence of a recurring maintenance window, or None if there are no more.

    Occurrences that start before ``ended_at`` or are already over are skipped.
    """
    periods = parse_maintenance_window(repeats).iter_occurrences(max(ended_at, now))
    return _join_adjoining(period for period in periods if period.starts_at >= ended_at)


def _join_adjoining(periods: Iterator[Period]) -> Period | None:
    """Return the first period, extended by those that follow it without a break, or None if there are no periods.

    A hold covers one period and is rescheduled only after it has ended, so messages would be sent in between.
    """
    joined = next(periods, None)
    if joined is None:
        return None
    for following in periods:
        if following.starts_at > joined.ends_at:
            break
        joined = Period(joined.starts_at, following.ends_at)
    return joined
