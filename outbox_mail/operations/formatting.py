"""Values as both faces, the command line and the console, tell them."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import asdict, is_dataclass
from datetime import UTC, datetime, timedelta, tzinfo
from typing import TYPE_CHECKING, Any, Final

from outbox_mail.constants import COUNTED_UP_TO

if TYPE_CHECKING:
    from outbox_mail.outbox.records import Outbox
    from outbox_mail.outbox.stats.queue_counts import Count, Counts


SHOWN_IN: Final[ContextVar[tzinfo]] = ContextVar("shown_in", default=UTC)
"""The time zone of whoever reads. The command line has UTC, a page that of its browser."""
_TIME: Final = re.compile(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\+00:00")
_ABOUT: Final = {
    "starts_at": "from",
    "cancelled": "cancelled before it began:",
    "held_seconds": "seconds held:",
    "drained_seconds": "seconds until all went on:",
}


def one_line_json(value: object) -> str:
    """JSON in ASCII on one line; times in ISO 8601 and UTC, durations in seconds."""
    return json.dumps(value, default=_plain, ensure_ascii=True)


def _plain(value: object) -> Any:
    if is_dataclass(value) and not isinstance(value, type):
        return asdict(value)
    if isinstance(value, datetime):
        return in_utc(value)
    if isinstance(value, timedelta):
        return value.total_seconds()
    return dict(value) if isinstance(value, Mapping) else str(value)


def in_utc(moment: datetime) -> str:
    """ISO 8601, whatever zone the database's session has: programs compare such texts."""
    with suppress(OverflowError):  # it is in the first or the last hours that there are
        moment = moment.astimezone(UTC)
    return moment.isoformat()


def command(outbox: Outbox, name: str) -> str:
    """What to type for one of this channel's commands."""
    return f"outbox-mail {name}" if outbox.name == "mail" else f"outbox-mail {outbox.name} {name}"


def ago(seconds: float | None) -> str:
    """A duration for people."""
    if seconds is None:
        return "–"
    for unit, size in (("d", 86_400), ("h", 3_600), ("min", 60)):
        if seconds >= 2 * size:
            return f"{seconds / size:.1f} {unit}"
    # It may have happened after the question was asked.
    return f"{max(seconds, 0.0):.1f} s"


def when(moment: datetime | None) -> str:
    """A time for people, in the zone ``SHOWN_IN``, which something beside it names."""
    return "–" if moment is None else moment.astimezone(SHOWN_IN.get()).strftime("%Y-%m-%d %H:%M:%S")


def dated(moment: datetime) -> str:
    """The same with its zone."""
    return f"{when(moment)} {SHOWN_IN.get()}"


def number(count: Count) -> str:
    """A number of rows, marked with ~ where it is an estimate."""
    return f"{'~' if count.estimated else ''}{count.rows:,}"


def counted(rows: int) -> str:
    """A number of rows, of which no more than 100,001 were counted."""
    return f"over {COUNTED_UP_TO:,}" if rows > COUNTED_UP_TO else f"{rows:,}"


def pending(counts: Counts) -> str:
    """What the PENDING messages wait for."""
    parts = (
        (counts.due, "due"),
        (counts.scheduled, "for later"),
        (counts.out, "at the broker"),
        (counts.countdown, "in a countdown"),
        (counts.in_line, "behind one of their ordering key"),
        (counts.limited, "waiting for a limit"),
        (counts.held, "held"),
    )
    return ", ".join(f"{number(count)} {word}" for count, word in parts if count.rows)


def subject(about: Mapping[str, Any]) -> str:
    """What an entry of the journal is about."""
    rest, told = dict(about), []
    if "scope" in rest:
        told.append(f"{rest.pop('scope')} {rest.pop('value', '')}".strip())
    for name, value in rest.items():
        if isinstance(value, dict):
            told.append(", ".join(f"{each} {number}" for each, number in value.items()))
        else:
            told.append(f"{_ABOUT.get(name, name.replace('_', ' '))} {_said(value)}")
    return "; ".join(told)


def _said(value: object) -> str:
    if isinstance(value, list):
        return ", ".join(map(_said, value))
    text = str(value)
    return when(datetime.fromisoformat(text)) if _TIME.fullmatch(text) else text
