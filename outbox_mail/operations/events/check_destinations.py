"""The file of destinations, read as workers read it: what each gets, and what is wrong."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

from psycopg import Connection

from outbox_mail.constants import PLANNER
from outbox_mail.errors import ConfigurationError
from outbox_mail.events.destinations.config import Described, read_destinations
from outbox_mail.events.destinations.patterns import fits
from outbox_mail.events.outbox import EVENTS
from outbox_mail.operations.holds.pause_resume import list_holds

RECENT_EVENTS: Final = 10_000


@dataclass(frozen=True, slots=True)
class Maintenance:
    """When a destination gets no request."""

    starts_at: datetime
    until: datetime | None
    reason: str
    """The window in the file, or what a person wrote."""


@dataclass(frozen=True, slots=True)
class CheckedDestination:
    """One destination of the file."""

    name: str
    events: Sequence[str]
    """Its patterns."""
    types: Sequence[str]
    """Which of the types emitted of late it gets."""
    unused: Sequence[str]
    """Patterns that none of these fits: perhaps mistyped."""
    after_failure: str
    maintenance: Maintenance | None
    """The next one, or the one in force."""
    error: str | None
    """Why a worker would refuse it."""


@dataclass(frozen=True, slots=True)
class CheckedFile:
    """All of the file."""

    source: str
    destinations: Sequence[CheckedDestination]
    unwanted: Sequence[str]
    """Types emitted of late that no destination gets."""


def check(path: Path, environment: Mapping[str, str], connection: Connection[Any] | None) -> CheckedFile:
    """Make each destination as a worker does, and let it go again: nothing is sent or connected.

    With a ``connection`` the patterns are compared with the types of the newest 10,000 events. Raises
    ``ConfigurationError`` when the file itself can't be read.
    """
    found = read_destinations(path, environment)
    types = _types(connection) if connection else ()
    planned = _planned(connection) if connection else {}
    checked = [_checked(each, types, planned.get(each.name, ())) for each in found.described.values()]
    wanted = {type_ for each in checked for type_ in each.types}
    return CheckedFile(found.source, checked, [type_ for type_ in types if type_ not in wanted])


def _checked(described: Described, types: Sequence[str], planned: Sequence[Maintenance]) -> CheckedDestination:
    try:
        described.make().close()
        error = None
    except ConfigurationError as refused:
        error = str(refused)
    now = datetime.now(UTC)
    nexts = ((next(window.periods(now), None), window.text) for window in described.maintenance)
    known = [*planned, *(Maintenance(*period, text) for period, text in nexts if period)]
    return CheckedDestination(
        described.name,
        described.events,
        [type_ for type_ in types if fits(described.events, type_)],
        [pattern for pattern in described.events if types and not any(fits([pattern], type_) for type_ in types)],
        described.after_failure,
        min(known, key=lambda each: each.starts_at, default=None),
        error,
    )


def _types(connection: Connection[Any]) -> list[str]:
    # Ids are in the order of time.
    rows = connection.execute(
        f"""SELECT DISTINCT e.type FROM (SELECT type FROM outbox_events ORDER BY id DESC LIMIT {RECENT_EVENTS}) e
            ORDER BY 1"""
    )
    return [type_ for (type_,) in rows]


def _planned(connection: Connection[Any]) -> dict[str, list[Maintenance]]:
    """By people; the file's own are read from there."""
    found: dict[str, list[Maintenance]] = {}
    for hold in list_holds(connection, EVENTS):
        if hold.kind == "maintenance" and hold.held_by != PLANNER and hold.starts_at:
            found.setdefault(hold.value, []).append(Maintenance(hold.starts_at, hold.until, hold.reason))
    return found
