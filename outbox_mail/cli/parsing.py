"""Reading what people type: times, durations, entities, names, and the one setting that most commands need."""

from __future__ import annotations

import getpass
import os
import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from datetime import UTC, datetime, time, timedelta, tzinfo
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from outbox_mail.errors import ConfigurationError, UsageError

if TYPE_CHECKING:
    from psycopg import Connection

    from outbox_mail.mail.templates.sources import AnyPath
    from outbox_mail.outbox.records import Outbox

CHANNEL: Final[ContextVar[Outbox]] = ContextVar("channel")
"""Set by the group of a channel that is not mail."""
DATABASE_VARIABLE: Final = "OUTBOX_MAIL_DATABASE_URL"
TEMPLATES_VARIABLE: Final = "OUTBOX_MAIL_TEMPLATES"
_CONNECT_SECONDS: Final = 10
ANSWER_SECONDS: Final = 20.0
"""Longer than the questions of people may take at the server."""
_DURATION: Final = re.compile(r"(\d{1,6}) ?([a-z]+)")
_CLOCK: Final = re.compile(r"(\d{1,2}:\d{2}(?::\d{2})?)(?: ?([A-Za-z+-].*))?")
_ZONED: Final = re.compile(r"([0-9-]+[ T][0-9:]+) ?([A-Za-z+-].*)")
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


def channel() -> Outbox:
    """The channel that the command is about."""
    from outbox_mail.mail.outbox import MAIL

    return CHANNEL.get(MAIL)


def moment(name: str, typed: str | None) -> datetime | timedelta | None:
    """A duration (``90s``, ``15m``, ``2h``, ``7d``), or an ISO 8601 date or time.

    Where a date names no zone it is UTC, as in all that the commands show; a machine elsewhere is told so.
    ``Europe/Istanbul`` may stand behind a time, too. A bare ``09:30`` is the last time that it was that, here.
    """
    if typed is None:
        return None
    if found := _CLOCK.fullmatch(typed.strip()):
        return _at_clock(name, *found.groups(), after=datetime.now(UTC) - timedelta(days=1))
    if (found := _DURATION.fullmatch(typed.strip())) and found[2] in _UNITS:
        return timedelta(**{_UNITS[found[2]]: int(found[1])})
    zoned = _ZONED.fullmatch(typed.strip())
    at, zone = zoned.groups() if zoned else (typed.strip(), None)
    try:
        read = datetime.fromisoformat(at)
    except ValueError:
        raise UsageError(
            name, f"{typed[:40]!r} is no time", 'Write 2h, 7d, 22:00, 2026-07-01 or "2026-07-01 09:30 Europe/Istanbul"'
        ) from None
    if zone is not None:
        return read.replace(tzinfo=_zone(name, zone))
    if read.tzinfo is None:
        read = read.replace(tzinfo=UTC)
        _say_utc(name, read)
    return read


def _say_utc(name: str, read: datetime) -> None:
    """To whoever is at a machine of another time."""
    with suppress(OverflowError):  # 9999-12-31
        if (here := read.astimezone()).utcoffset():
            said, offset = f"{read:%Y-%m-%d %H:%M}", here.isoformat()[-6:]
            sys.stderr.write(f'outbox-mail: {name}: {said} is UTC. For this machine\'s time write "{said} {offset}"\n')


def coming(name: str, typed: str | None, *, after: datetime | timedelta | None = None) -> datetime | timedelta | None:
    """``moment`` for what is to come: a bare ``22:00`` is the next time that it is that, after ``after`` or now."""
    found = _CLOCK.fullmatch(typed.strip()) if typed else None
    if found is None:
        return moment(name, typed)
    if not isinstance(after, datetime):
        after = datetime.now(UTC) + (after or timedelta())
    return _at_clock(name, *found.groups(), after=after)


def is_bare_clock(typed: str | None) -> bool:
    """Whether it is a time of day in this machine's zone."""
    found = _CLOCK.fullmatch(typed.strip()) if typed else None
    return found is not None and found[2] is None


def local_zone() -> str:
    """This machine's time zone, for people: ``CET (UTC+01:00)``."""
    now = datetime.now().astimezone()
    offset = f"UTC{now.isoformat()[-6:]}" if now.utcoffset() else "UTC"
    return offset if now.tzname() in {None, "UTC"} else f"{now.tzname()} ({offset})"


def _at_clock(name: str, clock: str, zone: str | None, *, after: datetime) -> datetime:
    try:
        at = time.fromisoformat(clock if clock[2] == ":" else f"0{clock}")
    except ValueError:
        raise UsageError(name, f"{clock!r} is no time of day", "Write 00:00 to 23:59") from None
    first = after.astimezone(_zone(name, zone) if zone else None).date()
    for day in (first, first + timedelta(days=1)):
        # Without a zone it is the machine's, with the summer time of that day.
        found = datetime.combine(day, at, tzinfo=_zone(name, zone) if zone else None).astimezone()
        if found > after:
            break
    return found


def _zone(name: str, zone: str) -> tzinfo:
    from outbox_mail.config.maintenance_windows import zone_of

    try:
        return zone_of(zone)
    except ValueError as error:
        problem, _, hint = str(error).partition(". ")
        raise UsageError(name, problem, hint or "Or leave it out") from None


def entity(typed: str | None) -> tuple[str, str] | None:
    """``order:42`` as type and id."""
    if typed is None:
        return None
    kind, found, id_ = typed.partition(":")
    if not (kind and found and id_):
        raise UsageError("entity", f"{typed[:40]!r} is no entity", "Write its type and id: order:42")
    return kind, id_


def recipients(typed: list[str] | None) -> list[str]:
    """Whom messages are for: each address, and for ``-`` those on standard input."""
    from outbox_mail.operations.filters import addresses_in

    found = []
    for one in typed or ():
        text = sys.stdin.read() if one == "-" else one
        if not text.strip():
            raise UsageError("to", "it is empty", "Give an address, or leave it out")
        found += addresses_in(text)
    return found


def who(by: str | None) -> str:
    """Who acts: what was typed, else the account's name."""
    if by:
        return by
    try:
        return os.environ.get("USER") or getpass.getuser()
    except (KeyError, OSError, ImportError):
        raise UsageError("by", "this account has no name", "Say who you are: --by ayse") from None


def setting(variable: str) -> str | None:
    """One variable, in whatever case, so that commands which need nothing else run without the other settings.

    Raises ``ConfigurationError`` when the name of any is misspelt.
    """
    from outbox_mail.config.environment import as_meant
    from outbox_mail.config.secret_files import secret_of
    from outbox_mail.settings import ENV_PREFIX, SECRETS, check_variables

    check_variables()
    environment = {name.upper(): value for name, value in os.environ.items()}
    if variable.removeprefix(ENV_PREFIX).lower() in SECRETS:
        return secret_of(environment, variable) or None
    return as_meant(environment[variable]) if variable in environment else None


def database_url() -> str:
    """From the environment alone, as ``setting``."""
    from outbox_mail.settings import plain_database_url

    typed = (setting(DATABASE_VARIABLE) or "").strip()
    if not typed:
        raise ConfigurationError(f"{DATABASE_VARIABLE}: is not set. Set it: postgresql://user:password@host:5432/name")
    try:
        return plain_database_url(typed)
    except ValueError as problem:
        raise ConfigurationError(f"{DATABASE_VARIABLE}: {problem}") from None


def template_places(*, stored: bool = True, missing: bool = False) -> list[AnyPath]:
    """The places of templates, from the environment alone, as ``setting``; without the database unless ``stored``.

    Raises ``ConfigurationError`` for none, or one that is not there; with ``missing`` folders that are not there are
    left out, and there may be none.
    """
    from outbox_mail.mail.templates.database_source import DatabaseShelf
    from outbox_mail.mail.templates.sources import DATABASE, open_places

    places = _places()
    if missing:
        places = [place for place in places if ":" in place or Path(place).is_dir()]
    if not stored:
        places = [place for place in places if place != DATABASE]
    if missing and not places:
        return []
    if DATABASE in places:
        database_url()
    return open_places(places, DatabaseShelf(database))


def _places() -> list[str]:
    typed = setting(TEMPLATES_VARIABLE)
    if typed is None:
        typed = "templates"
    return [place.strip() for place in typed.split(",") if place.strip()]


def default_locale() -> str:
    """From the environment alone, as ``setting``."""
    return setting("OUTBOX_MAIL_DEFAULT_LOCALE") or "en"


@contextmanager
def database(*, answer_seconds: float | None = None) -> Iterator[Connection[Any]]:
    """A connection in autocommit that also works behind a transaction pooler.

    A server that falls silent is told after ``answer_seconds``, by default a minute.
    """
    from outbox_mail.outbox.db.connections import open_session

    with open_session(
        database_url(), part="", connect_seconds=_CONNECT_SECONDS, answer_seconds=answer_seconds
    ) as connection:
        yield connection
