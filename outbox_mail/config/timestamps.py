"""Parse ISO 8601 timestamps."""

import re
from datetime import datetime
from typing import Final

from outbox_mail.config.maintenance_windows import parse_time_zone

_MAX_CHARS: Final = 100
# fromisoformat() alone accepts any character before the time, so it reads 2026-07-01+03:00 as three o'clock. It also
# reads the mistyped times 22-10 and 22:00-23:00 as times with a UTC offset.
_TIMESTAMP: Final = re.compile(
    r"""
    (?P<iso>
        \d{4} -? (?: \d\d -? \d\d | W \d\d -? \d ) (?!-)
        (?: [T ] \d\d : \d\d : \d\d (?: \.\d+ )? [+-] \d\d : [0-5]\d (?: : [\d.]+ )? $   # as isoformat() writes it
          | [T ] \d\d (?!-) (?: :? \d\d (?: :? \d\d (?: [.,] \d+ )? )? )?
        )?+
    )
    [ ]? (?P<zone> [A-Z+-] .* )?
    """,
    re.VERBOSE | re.IGNORECASE | re.ASCII,
)


def parse_timestamp(text: str) -> datetime:
    """Parse an ISO 8601 date with an optional time. A time zone such as ``Europe/Istanbul`` may follow.

    The result is naive if there is no time zone. Raises ``ValueError`` if the text is invalid.
    """
    found = _TIMESTAMP.fullmatch(" ".join(text.split())) if len(text) <= _MAX_CHARS else None
    if found is None:
        raise ValueError(f"{text[:40]!r} is not an ISO 8601 date or time")
    try:
        moment = datetime.fromisoformat(found["iso"].upper())
    except ValueError:
        raise ValueError(f"{found['iso']!r} is not a valid date or time") from None
    return moment.replace(tzinfo=parse_time_zone(found["zone"])) if found["zone"] else moment
