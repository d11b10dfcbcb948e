"""When repeated maintenance comes next."""

from __future__ import annotations

from datetime import datetime, timedelta
from typing import Any, Final

from psycopg import Connection

from outbox_mail.config.maintenance_windows import Period, read_window
from outbox_mail.errors import ConfigurationError, UsageError

_LONG: Final = timedelta(hours=12)


def first_time(connection: Connection[Any], typed: str) -> tuple[str, datetime | None, datetime]:
    """What was typed, in a form that can be read again; when it starts, None if it is that time now; when it ends.

    Raises ``UsageError`` that says how to write it.
    """
    try:
        window = read_window(typed)
    except ConfigurationError as error:
        raise UsageError("repeat", str(error), "A date alone can't repeat") from None
    [(now,)] = connection.execute("SELECT now()").fetchall()
    period = next(window.periods(now), None)
    if period is None:
        raise UsageError("repeat", "it is over already", "Name a time that is to come")
    return window.text, None if period.starts_at <= now else period.starts_at, period.ends_at


def length(repeats: str | None, ends_at: datetime | None) -> str:
    """A word to whoever may have typed another end than they meant; empty where it does not last for long."""
    if repeats is None or ends_at is None or (window := read_window(repeats)).lasts <= _LONG:
        return ""
    ends = ends_at.astimezone(window.zone)
    return f" Each time lasts {window.lasts / timedelta(hours=1):g} h, until {ends:%a %H:%M}."


def next_time(repeats: str, ended_at: datetime, now: datetime) -> Period | None:
    """The first period after the one that ended then, without those that passed unseen; None: there is none."""
    periods = read_window(repeats).periods(max(ended_at, now))
    return next((period for period in periods if period.starts_at >= ended_at), None)
