"""Parse command-line values and read individual settings from the environment."""

from __future__ import annotations

import getpass
import os
import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime, timedelta, tzinfo
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from outbox_mail.config.maintenance_windows import parse_time_zone
from outbox_mail.config.timestamps import parse_clock_time, parse_timestamp
from outbox_mail.errors import ConfigurationError, UsageError
from outbox_mail.operations.search_terms import parse_entity as parse_entity  # noqa: PLC0414 - used by the commands

if TYPE_CHECKING:
    from psycopg import Connection

    from outbox_mail.mail.templates.sources import AnyPath

DATABASE_VARIABLE: Final = "OUTBOX_MAIL_DATABASE_URL"
TEMPLATES_VARIABLE: Final = "OUTBOX_MAIL_TEMPLATES"
_CONNECT_SECONDS: Final = 10
RESPONSE_TIMEOUT_SECONDS: Final = 20.0
"""The client-side timeout for interactive queries. It is longer than the server's statement timeout."""
_DURATION: Final = re.compile(r"(\d{1,6}) ?([a-z]+)(?P<ago> ago)?")
_CLOCK: Final = re.compile(r"(\d{1,2}:\d{2}(?::\d{2})?(?: ?[ap]m\b)?)(?: ?([a-z+-].*))?", re.IGNORECASE)
_UNITS: Final = {
    word: unit
    for unit, words in {
        "seconds": "s sec second seconds",
        "minutes": "m min minute minutes",
        "hours": "h hour hours",
        "days": "d day days",
        "weeks": "w week weeks",
    }.items()
    for word in words.split()
}


def parse_time(name: str, raw: str | None) -> datetime | timedelta | None:
    """Parse a duration (``90s``, ``15m``, ``2h``, ``7d ago``) or an ISO 8601 date or time.

    A time zone such as ``Europe/Istanbul`` may follow the time. A date without a time zone is read as UTC, and a
    warning is printed if the local time zone is different. A time of day such as ``09:30`` means its most recent
    occurrence in local time.
    """
    if raw is None:
        return None
    if found := _CLOCK.fullmatch(raw.strip()):
        return _find_next_occurrence(name, *found.groups(), after=datetime.now(UTC) - timedelta(days=1))
    if (found := _DURATION.fullmatch(raw.strip())) and found[2] in _UNITS:
        return timedelta(**{_UNITS[found[2]]: int(found[1])})
    try:
        parsed = parse_timestamp(raw)
    except ValueError as error:
        problem, _, hint = str(error).partition("'. ")
        if hint:
            raise UsageError(name, f"{problem}'", hint) from None
        raise UsageError(name, problem, 'Use 2h, 7d, 22:00, 2026-07-01 or "2026-07-01 09:30 Europe/Istanbul"') from None
    if parsed.tzinfo is None:
        parsed = parsed.replace(tzinfo=UTC)
        _warn_assumed_utc(name, parsed)
    return parsed


def parse_time_range(
    since: str | None, until: str | None, *, prefix: str = ""
) -> tuple[datetime | timedelta | None, datetime | timedelta | None]:
    """Parse ``--since`` and ``--until``, whose names may have a prefix. Warn if the range is empty."""
    start = parse_time(f"{prefix}since", since)
    end = parse_time(f"{prefix}until", until)
    now = datetime.now(UTC)
    if start is not None and end is not None and _measure_age(start, now) <= _measure_age(end, now):
        # This is not an error, because a script that continues from its previous run can compute an empty range.
        sys.stderr.write(
            f"outbox-mail: --{prefix}until is not later than --{prefix}since, so nothing matches. "
            f"The range ends just before --{prefix}until, and a duration counts back from now\n"
        )
    return start, end


def _measure_age(moment: datetime | timedelta, now: datetime) -> timedelta:
    if isinstance(moment, timedelta):
        return moment
    return now - moment


def _warn_assumed_utc(name: str, parsed: datetime) -> None:
    """Warn that a timestamp without a time zone was interpreted as UTC. Do nothing if local time is UTC."""
    with suppress(OverflowError):  # 9999-12-31
        if (local := parsed.astimezone()).utcoffset():
            timestamp, offset = f"{parsed:%Y-%m-%d %H:%M}", local.isoformat()[-6:]
            sys.stderr.write(
                f'outbox-mail: {name}: {timestamp} was interpreted as UTC. For local time, use "{timestamp} {offset}"\n'
            )


def parse_future_time(
    name: str, raw: str | None, *, after: datetime | timedelta | None = None
) -> datetime | timedelta | None:
    """Parse a duration or a future time, in the formats that ``parse_time()`` accepts.

    A time of day such as ``22:00`` resolves to its next occurrence, counted from the ``after`` argument (default:
    now).
    """
    if raw and (found := _DURATION.fullmatch(raw.strip())) and found["ago"]:
        raise UsageError(name, f"{raw.strip()[:40]!r} is in the past", "Use a duration such as 2h, or a future time")
    found = _CLOCK.fullmatch(raw.strip()) if raw else None
    if found is None:
        return parse_time(name, raw)
    if not isinstance(after, datetime):
        after = datetime.now(UTC) + (after or timedelta())
    return _find_next_occurrence(name, *found.groups(), after=after)


def is_local_time_of_day(raw: str | None) -> bool:
    """Return whether the value is a time of day without a time zone."""
    found = _CLOCK.fullmatch(raw.strip()) if raw else None
    return found is not None and found[2] is None


def format_local_zone() -> str:
    """Format the local time zone, such as ``CET (UTC+01:00)``."""
    now = datetime.now().astimezone()
    offset = f"UTC{now.isoformat()[-6:]}" if now.utcoffset() else "UTC"
    return offset if now.tzname() in {None, "UTC"} else f"{now.tzname()} ({offset})"


def _find_next_occurrence(name: str, clock: str, zone: str | None, *, after: datetime) -> datetime:
    try:
        at = parse_clock_time(clock)
    except ValueError:
        raise UsageError(name, f"{clock!r} is not a valid time of day", "Use 00:00 to 23:59") from None
    first = after.astimezone(_parse_zone(name, zone) if zone else None).date()
    for day in (first, first + timedelta(days=1)):
        # Default to the local zone, with that day's daylight saving offset.
        found = datetime.combine(day, at, tzinfo=_parse_zone(name, zone) if zone else None).astimezone()
        if found > after:
            break
    return found


def _parse_zone(name: str, zone: str) -> tzinfo:
    try:
        return parse_time_zone(zone)
    except ValueError as error:
        problem, _, hint = str(error).partition(". ")
        raise UsageError(name, problem, hint or "Correct or omit the time zone") from None


def parse_recipients(raw: list[str] | None) -> list[str]:
    """Return the addresses given with ``--to``. The value ``-`` reads addresses from standard input."""
    from outbox_mail.operations.filters import split_addresses

    found = []
    for item in raw or ():
        text = sys.stdin.read() if item == "-" else item
        if not text.strip():
            raise UsageError("to", "must not be empty", "Pass an address or omit the option")
        found += split_addresses(text)
    return found


def get_operator_name(by: str | None) -> str:
    """Return the value of ``--by``, defaulting to the operating system user name."""
    if by:
        return by
    try:
        return os.environ.get("USER") or getpass.getuser()
    except (KeyError, OSError, ImportError):
        raise UsageError("by", "cannot determine your user name", "Pass --by NAME") from None


def read_setting(variable: str) -> str | None:
    """Read one setting from the environment without loading the others. The name is case-insensitive.

    Raises ``ConfigurationError`` if any ``OUTBOX_MAIL_*`` variable name is misspelled.
    """
    from outbox_mail.config.environment import clean_environment_value
    from outbox_mail.config.secret_files import read_secret
    from outbox_mail.settings import ENV_PREFIX, SECRETS, check_environment_variable_names

    check_environment_variable_names()
    environment = {name.upper(): value for name, value in os.environ.items()}
    if variable.removeprefix(ENV_PREFIX).lower() in SECRETS:
        return read_secret(environment, variable) or None
    return clean_environment_value(environment[variable]) if variable in environment else None


def read_database_url() -> str:
    """Read and validate the database URL from the environment."""
    from outbox_mail.config.connection_urls import normalize_database_url

    raw = (read_setting(DATABASE_VARIABLE) or "").strip()
    if not raw:
        raise ConfigurationError(
            f"{DATABASE_VARIABLE}: is not set. Use the form postgresql://user:password@host:5432/name"
        )
    try:
        return normalize_database_url(raw)
    except ValueError as problem:
        raise ConfigurationError(f"{DATABASE_VARIABLE}: {problem}") from None


def open_template_sources(*, stored: bool = True, missing: bool = False) -> list[AnyPath]:
    """Open the template sources listed in ``OUTBOX_MAIL_TEMPLATES``.

    Pass ``stored=False`` to exclude templates stored in the database. Unless ``missing=True`` is passed, raises
    ``ConfigurationError`` if a directory does not exist or there are no sources.
    """
    from outbox_mail.mail.templates import sources
    from outbox_mail.mail.templates.database_source import DatabaseSource

    locations = _read_template_locations()
    if missing:
        locations = [location for location in locations if ":" in location or Path(location).is_dir()]
    if not stored:
        locations = [location for location in locations if location != sources.DATABASE]
    if missing and not locations:
        return []
    if sources.DATABASE in locations:
        read_database_url()
    return sources.open_template_sources(locations, DatabaseSource(connect_database))


def read_configured_template_locations() -> list[str]:
    """Return the entries of ``OUTBOX_MAIL_TEMPLATES``, or an empty list if it is not set."""
    if read_setting(TEMPLATES_VARIABLE) is None:
        return []
    return _read_template_locations()


def _read_template_locations() -> list[str]:
    raw = read_setting(TEMPLATES_VARIABLE)
    if raw is None:
        raw = "templates"
    return [location.strip() for location in raw.split(",") if location.strip()]


def read_default_locale() -> str:
    """Read the default locale from the environment."""
    return read_setting("OUTBOX_MAIL_DEFAULT_LOCALE") or "en"


@contextmanager
def connect_database(*, response_timeout_seconds: float | None = None) -> Iterator[Connection[Any]]:
    """Open an autocommit connection that also works behind a transaction pooler.

    An unresponsive server causes an error after ``response_timeout_seconds`` (default: one minute).
    """
    from outbox_mail.outbox.db.connections import open_session

    with open_session(
        read_database_url(),
        part="",
        connect_seconds=_CONNECT_SECONDS,
        response_timeout_seconds=response_timeout_seconds,
    ) as connection:
        yield connection
