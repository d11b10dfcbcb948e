"""Format values for display in the CLI and the console."""

import json
import re
from collections.abc import Mapping
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import asdict, is_dataclass
from datetime import UTC, datetime, timedelta, tzinfo
from typing import TYPE_CHECKING, Any, Final

from outbox_mail.constants import CHECKSUM_KEY, MAX_COUNTED_ROWS

if TYPE_CHECKING:
    from outbox_mail.outbox.records import Outbox
    from outbox_mail.outbox.stats.provider_limits import ProviderLimit
    from outbox_mail.outbox.stats.queue_counts import QueueCounts, RowCount


DISPLAY_TIMEZONE: Final[ContextVar[tzinfo]] = ContextVar("shown_in", default=UTC)
"""The time zone for displayed times: UTC in the CLI, and the browser's zone in the console."""
_ISO_TIMESTAMP: Final = re.compile(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\+00:00")
_AUDIT_LABELS: Final = {
    "starts_at": "from",
    "cancelled": "cancelled before its start:",
    "held_seconds": "seconds held:",
    "drained_seconds": "seconds to drain:",
}


def format_json(value: object) -> str:
    """Serialise ``value`` as one line of ASCII JSON, with times in ISO 8601 (UTC) and durations in seconds."""
    return json.dumps(value, default=_to_json_value, ensure_ascii=True)


def _to_json_value(value: object) -> Any:
    if is_dataclass(value) and not isinstance(value, type):
        return asdict(value)
    if isinstance(value, datetime):
        return format_iso_utc(value)
    if isinstance(value, timedelta):
        return value.total_seconds()
    if isinstance(value, Mapping):
        return dict(value)
    return str(value)


def format_iso_utc(moment: datetime) -> str:
    """Format a datetime as ISO 8601. The result is always in UTC, so that scripts can compare the strings."""
    with suppress(OverflowError):  # Within hours of datetime.min or datetime.max.
        moment = moment.astimezone(UTC)
    return moment.isoformat()


def format_command(outbox: Outbox, name: str) -> str:
    """Return the full CLI command for the given outbox, such as ``outbox-mail events show``."""
    return f"{outbox.command_prefix} {name}"


def format_age(seconds: float | None) -> str:
    """Format a duration in seconds, minutes, hours or days."""
    if seconds is None:
        return "–"
    for unit, size in (("d", 86_400), ("h", 3_600), ("min", 60)):
        if seconds >= 2 * size:
            return f"{seconds / size:.1f} {unit}"
    # The age is negative if the event happened after the query started.
    return f"{max(seconds, 0.0):.1f} s"


def format_time(moment: datetime | None) -> str:
    """Format a datetime in the current display time zone, or return a dash for None.

    The result does not name the time zone. Use ``format_time_with_zone()`` unless the zone is shown elsewhere.
    """
    if moment is None:
        return "–"
    with suppress(OverflowError):  # Within hours of datetime.min or datetime.max.
        moment = moment.astimezone(DISPLAY_TIMEZONE.get())
    return moment.strftime("%Y-%m-%d %H:%M:%S")


def format_relative_time(moment: datetime) -> str:
    """Format a datetime relative to the current time, such as "5 min ago" or "in 2 h"."""
    seconds = (datetime.now(UTC) - moment).total_seconds()
    for unit, size in (("d", 86_400), ("h", 3_600), ("min", 60), ("s", 1)):
        if abs(seconds) >= 2 * size:
            amount = f"{abs(seconds) // size:,.0f} {unit}"
            return f"{amount} ago" if seconds > 0 else f"in {amount}"
    return "just now"


def format_age_or_date(moment: datetime) -> str:
    """Format a datetime as "5 min ago" or "in 2 h" if it is less than a day away, or else as "2026-07-01 09:30"."""
    if abs(datetime.now(UTC) - moment) < timedelta(days=1):
        return format_relative_time(moment)
    return format_time(moment).rpartition(":")[0]


def format_next_probe(probe_at: datetime | None) -> str:
    """Say when an open circuit breaker is tested next. A probe stays due until a message has been tried."""
    if probe_at is None or probe_at <= datetime.now(UTC):
        return "next probe is due"
    return f"next probe {format_time(probe_at)}"


def format_time_with_zone(moment: datetime) -> str:
    """Format a datetime in the current display time zone, followed by the name of that time zone."""
    return f"{format_time(moment)} {DISPLAY_TIMEZONE.get()}"


def format_row_count(count: RowCount) -> str:
    """Format a row count, prefixed with ~ if it is an estimate."""
    if count.estimated:
        return f"~{count.rows:,}"
    return f"{count.rows:,}"


def format_capped_count(rows: int) -> str:
    """Format a row count with thousands separators, or as "over 100,000" if counting stopped at that limit."""
    if rows > MAX_COUNTED_ROWS:
        return f"over {MAX_COUNTED_ROWS:,}"
    return f"{rows:,}"


def format_backlog_time(limit: ProviderLimit) -> str:
    """Format the time that a provider's backlog will take, or return a dash if there is no backlog or no estimate."""
    if not limit.backlog or limit.backlog_seconds is None:
        return "–"
    qualifier = "at least" if limit.is_backlog_partial else "about"
    if limit.backlog_seconds < 120:
        return f"{qualifier} {max(limit.backlog_seconds, 1):.0f} s"
    return f"{qualifier} {format_age(limit.backlog_seconds)}"


def format_pending_counts(counts: QueueCounts) -> str:
    """Summarise the PENDING messages by the reason they are waiting."""
    parts = (
        (counts.due, "due"),
        (counts.scheduled, "scheduled"),
        (counts.retrying, "retrying"),
        (counts.postponed, "postponed"),
        (counts.out, "queued for a worker"),
        (counts.countdown, "waiting for a Celery retry"),
        (counts.in_line, "waiting on an ordering key"),
        (counts.limited, "waiting for capacity"),
        (counts.held, "held"),
    )
    return ", ".join(f"{format_row_count(count)} {label}" for count, label in parts if count.rows)


def format_audit_target(about: Mapping[str, Any]) -> str:
    """Return a one-line description of what an audited action applied to, given the entry's ``about`` field."""
    rest = {name: value for name, value in about.items() if name != CHECKSUM_KEY}
    parts = []
    if "scope" in rest:
        parts.append(f"{rest.pop('scope')} {rest.pop('value', '')}".strip())
    for name, value in rest.items():
        if isinstance(value, dict):
            parts.append(", ".join(f"{key} {number}" for key, number in value.items()))
        else:
            parts.append(f"{_AUDIT_LABELS.get(name, name.replace('_', ' '))} {_format_audit_value(value)}")
    return "; ".join(parts)


def _format_audit_value(value: object) -> str:
    if isinstance(value, list):
        return ", ".join(map(_format_audit_value, value))
    text = str(value)
    if _ISO_TIMESTAMP.fullmatch(text):
        return format_time(datetime.fromisoformat(text))
    return text
