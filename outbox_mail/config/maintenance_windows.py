"""Planned maintenance, as people write it: ``Sun 02:00-04:00 Europe/Istanbul``."""

from __future__ import annotations

import difflib
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta, timezone, tzinfo
from functools import cache
from typing import Any, Final, NamedTuple
from zoneinfo import ZoneInfo, available_timezones

from outbox_mail.errors import ConfigurationError

_DAYS: Final = ("mon", "tue", "wed", "thu", "fri", "sat", "sun")
_GROUPS: Final = {
    "daily": range(7),
    "every day": range(7),
    "weekdays": range(5),
    "weekends": range(5, 7),
}
_DAY: Final = "(?:mon|tues?|wed(?:nes)?|thu(?:rs?)?|fri|sat(?:ur)?|sun)(?:days?)?"
_TIME: Final = "([0-9]{1,2}:[0-9]{2})(?::00)?"
_DATE: Final = "([0-9]{4}-[0-9]{2}-[0-9]{2})"
_ZONE: Final = r"(?: ?([a-z+-].*))?"
_ONCE: Final = re.compile(rf"{_DATE}[t ]{_TIME} ?- ?(?:{_DATE}[t ])?{_TIME}{_ZONE}", re.IGNORECASE)
_REPEATED: Final = re.compile(
    rf"(?:({'|'.join(_GROUPS)}|{_DAY}(?: ?[-,] ?{_DAY})*) )?{_TIME} ?- ?(?:({_DAY}) )?{_TIME}{_ZONE}", re.IGNORECASE
)
_OFFSET: Final = re.compile(r"(?:utc|gmt)? ?([+-])([0-9]{1,2})(?::?([0-9]{2}))?", re.IGNORECASE)
_ZONES: Final = "such as Europe/Istanbul or UTC"

_MOST_CHARS: Final = 200
"""Nobody needs so many; what is behind them goes unread."""


class Period(NamedTuple):
    """From when until when; both in UTC."""

    starts_at: datetime
    ends_at: datetime


@dataclass(frozen=True, slots=True)
class MaintenanceWindow:
    """Planned maintenance, once or repeated. Its times are those of the clocks in ``zone``."""

    text: str
    """As it was written, in a form that ``read_window`` reads again."""
    zone: tzinfo
    on: date | frozenset[int]
    """The date on which it starts, or the days of the week, of which Monday is 0."""
    starts: time
    lasts: timedelta

    def periods(self, moment: datetime) -> Iterator[Period]:
        """All that end after ``moment``, in their order; the first may have begun."""
        if isinstance(self.on, date):
            days = iter([self.on])
        else:
            # Two days more: the date there may differ from UTC's.
            first, on = moment.astimezone(UTC).date() - self.lasts - timedelta(days=2), self.on
            days = (day for number in range(366) if (day := first + timedelta(number)).weekday() in on)
        for day in days:
            begins = datetime.combine(day, self.starts)
            period = Period(self._instant(begins, min), self._instant(begins + self.lasts, max))
            if period.ends_at > moment:
                yield period

    def _instant(self, on_the_wall: datetime, choose: Callable[..., datetime]) -> datetime:
        """When clocks change, a time comes twice or never, and can be read in two ways: the window covers both."""
        return choose(on_the_wall.replace(tzinfo=self.zone, fold=fold).astimezone(UTC) for fold in (0, 1))


def read_window(text: str) -> MaintenanceWindow:
    """A window as people type it, repeated or once.

    Raises ``ConfigurationError`` that says what can't be read, and how to write it.
    """
    typed = re.sub("[‐‑‒–—−]| (?:to|until) ", "-", text)  # noqa: RUF001 - dashes that word processors make
    typed = " ".join(typed.split())[:_MOST_CHARS]
    try:
        if found := _ONCE.fullmatch(typed):
            return _once(typed, *found.groups())
        if found := _REPEATED.fullmatch(typed):
            return _repeated(typed, *found.groups())
        problem = "it can't be read"
    except ValueError as error:
        problem = str(error)
    raise ConfigurationError(
        f"{text[:80]!r}: {problem}. Write it like "
        '"Sun 02:00-04:00 Europe/Istanbul" or "2026-12-24 18:00 - 2026-12-25 06:00 UTC"'
    )


def zone_of(name: str) -> tzinfo:
    """The time zone that people mean. Raises ``ValueError`` that names those alike."""
    if name.upper() in {"UTC", "GMT", "Z"}:
        return UTC
    if found := _OFFSET.fullmatch(name):
        sign, hours, minutes = found.groups()
        offset = timedelta(hours=int(hours), minutes=int(minutes or 0))
        if offset >= timedelta(days=1):
            raise ValueError(f"there is no time zone {name!r}")
        return timezone(-offset if sign == "-" else offset)
    zones, key = _zones(), name.lower().replace(" ", "_")
    if key in zones:
        return ZoneInfo(zones[key])
    cities = {zone.rpartition("/")[2]: zone for zone in zones}
    close = [cities[city] for city in difflib.get_close_matches(key, cities, n=1)]
    close = close or difflib.get_close_matches(key, zones, n=1)
    hint = f"Did you mean {zones[close[0]]}?" if close else f"Name a place, {_ZONES}"
    raise ValueError(f"there is no time zone {name[:40]!r}. {hint}")


@cache
def _zones() -> dict[str, str]:
    return {name.lower(): name for name in sorted(available_timezones())}


def _once(
    text: str, from_date: str, starts: str, to_date: str | None, ends: str, zone: str | None
) -> MaintenanceWindow:
    day = date.fromisoformat(from_date)
    begins, ends_at = _since_midnight(starts), _since_midnight(ends)
    if to_date:
        ends_at += date.fromisoformat(to_date) - day
    elif ends_at < begins:
        ends_at += timedelta(days=1)
    return _window(text, zone, day, begins, ends_at)


def _repeated(
    text: str, days: str | None, starts: str, end_day: str | None, ends: str, zone: str | None
) -> MaintenanceWindow:
    on = _days(days or "daily")
    begins, ends_at = _since_midnight(starts), _since_midnight(ends)
    if end_day:
        if len(on) != 1:
            raise ValueError("a window that ends on another day starts on one day only")
        ends_at += timedelta(days=(_day(end_day) - min(on)) % 7)
    elif ends_at < begins:
        ends_at += timedelta(days=1)
    return _window(text, zone, on, begins, ends_at)


def _window(text: str, zone: str | None, on: Any, begins: timedelta, ends: timedelta) -> MaintenanceWindow:
    if begins >= timedelta(days=1):
        raise ValueError("24:00 ends a day and starts none")
    if ends <= begins:
        raise ValueError("it ends before it has begun; a whole day is 00:00-24:00")
    if not zone:
        raise ValueError(f"it names no time zone, {_ZONES}")
    starts = time(begins.seconds // 3600, begins.seconds // 60 % 60)
    return MaintenanceWindow(text, zone_of(zone), on, starts, ends - begins)


def _since_midnight(typed: str) -> timedelta:
    hours, minutes = map(int, typed.split(":"))
    since = timedelta(hours=hours, minutes=minutes)
    if minutes > 59 or since > timedelta(days=1):
        raise ValueError(f"there is no time {typed}")
    return since


def _days(typed: str) -> frozenset[int]:
    typed = typed.lower()
    if typed in _GROUPS:
        return frozenset(_GROUPS[typed])
    found: set[int] = set()
    for part in typed.split(","):
        first, _, last = part.partition("-")
        start = _day(first)
        found.update((start + number) % 7 for number in range((_day(last or first) - start) % 7 + 1))
    return frozenset(found)


def _day(typed: str) -> int:
    return _DAYS.index(typed.strip().lower()[:3])
