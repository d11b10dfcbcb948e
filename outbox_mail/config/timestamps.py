"""Parse dates and times as people write them.

``datetime.fromisoformat()`` alone is unsafe for this: it reads ``22.30`` as 22:00:00.3, and accepts any character
between the date and the time.
"""

import re
from datetime import date, datetime, time
from typing import Final

from outbox_mail.config.maintenance_windows import parse_time_zone

_MAX_CHARS: Final = 100
_ISO_FORMAT: Final = re.compile(r"\d{4}-\d\d-\d\d[T ]\d\d:\d\d:\d\d(?:\.\d+)?(?:Z|[+-]\d\d:[0-5]\d(?::[\d.]+)?)?")
_TIMESTAMP: Final = re.compile(
    r"(?P<date>\d{4}[-/]\d\d?[-/]\d\d?|\d{8}|\d{4}-?W\d\d(?:-?\d)?)"
    r"(?:(?:[T_]|,? )(?P<clock>\d[\d:.,]*(?: ?[ap]m\b)?))? ?(?P<zone>[a-z+-].*)?",
    re.IGNORECASE,
)
_CLOCK: Final = re.compile(
    r"(?P<hour>\d\d|\d(?!\d))"
    r"(?:(?P<separator>[:.]?)(?P<minute>\d\d)(?:(?P=separator)(?P<second>\d\d)(?:[.,](?P<fraction>\d+))?)?)?"
    r" ?(?P<period>[ap]m)?"
)


def parse_timestamp(text: str) -> datetime:
    """Parse a date with an optional time and time zone. The result is naive if there is no time zone.

    The year must come first, because the order of day and month is otherwise ambiguous. Raises ``ValueError`` if the
    text is invalid.
    """
    if _ISO_FORMAT.fullmatch(text):
        return datetime.fromisoformat(text)
    found = _TIMESTAMP.fullmatch(" ".join(text.split())) if len(text) <= _MAX_CHARS else None
    # Without minutes before it, a dash could separate the parts of a time (22-10) or start a UTC offset.
    if found is None or (len(found["clock"] or "") <= 2 and (found["zone"] or "").startswith("-")):
        raise ValueError(f"{text[:40]!r} is not a valid time")
    try:
        day = date.fromisoformat(_pad_date(found["date"].upper()))
    except ValueError:
        raise ValueError(f"{found['date']!r} is not a valid date") from None
    zone = parse_time_zone(found["zone"]) if found["zone"] else None
    return datetime.combine(day, parse_clock_time(found["clock"] or "0"), zone)


def parse_clock_time(text: str) -> time:
    """Parse a time of day such as ``9:30``, ``22.30`` or ``9:30 pm``. Raises ``ValueError`` if it is invalid."""
    error = ValueError(f"{text[:40]!r} is not a valid time of day")
    if (found := _CLOCK.fullmatch(text.lower())) is None:
        raise error
    hour, minute, second = (int(found[name] or 0) for name in ("hour", "minute", "second"))
    if hour > (12 if found["period"] else 23) or max(minute, second) > 59:
        raise error
    if found["period"]:
        hour = hour % 12 + (12 if found["period"] == "pm" else 0)
    return time(hour, minute, second, int((found["fraction"] or "").ljust(6, "0")[:6]))


def _pad_date(text: str) -> str:
    return text if "W" in text else "-".join(part.zfill(2) for part in re.split("[-/]", text))
