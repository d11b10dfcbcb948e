"""The file of destinations: who gets which events, how fast, and when not."""

from __future__ import annotations

import difflib
import os
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Final, Literal

from outbox_mail.config.files import toml_of
from outbox_mail.config.maintenance_windows import MaintenanceWindow, read_window
from outbox_mail.config.toml_table import TomlKeys, within
from outbox_mail.errors import ConfigurationError
from outbox_mail.events.destinations.base import Destination
from outbox_mail.events.destinations.patterns import check_pattern
from outbox_mail.events.destinations.registry import destination_of
from outbox_mail.outbox.deliver.rate_limits import Limit, read_limit
from outbox_mail.settings import Settings

_NAME: Final = re.compile(r"[a-z0-9][a-z0-9_-]{0,39}")
_SOURCE: Final = re.compile(r"[A-Za-z0-9._~:/?#\[\]@!$&'()*+,;=%-]{1,200}")
_LIMITS: Final = ("concurrency", "rate_per_second")
_COMMON: Final = ("events", "after_failure", "maintenance", "backfill", *_LIMITS)
_ALIKE: Final = 0.85
"""No kind has a key of its own that is so near to a common one: it is a slip."""


@dataclass(frozen=True, slots=True)
class Described:
    """What the file says of one destination; nothing is connected."""

    name: str
    events: tuple[str, ...]
    """Patterns of types."""
    make: Callable[[], Destination] = field(compare=False, repr=False)
    """Raises ``ConfigurationError`` that names the key at fault."""
    after_failure: Literal["wait", "skip"] = "wait"
    """What the later events of an entity do when one ended FAILED."""
    limit: Limit = field(default_factory=Limit)
    maintenance: tuple[MaintenanceWindow, ...] = ()
    backfill: bool = False
    """Whether a new destination receives the stored events of each entity before its live events."""


@dataclass(frozen=True, slots=True)
class Destinations:
    """All destinations of a deployment, by name."""

    described: Mapping[str, Described] = field(default_factory=dict)
    source: str = "/outbox-mail"
    """Who sends the events, as receivers see it: a URI reference."""

    def make(self) -> dict[str, Destination]:
        """The destinations themselves. Raises ``ConfigurationError`` that names the one that can't be made."""
        return {name: described.make() for name, described in self.described.items()}


def destinations_of(settings: Settings) -> Destinations:
    """Those of the file that ``settings.destinations`` names; none where it names none.

    Raises ``ConfigurationError`` as ``read_destinations``.
    """
    return read_destinations(Path(settings.destinations), os.environ) if settings.destinations else Destinations()


def read_destinations(path: Path, environment: Mapping[str, str]) -> Destinations:
    """Read the file strictly. ``Destinations.make`` checks what each kind of destination says of itself.

    Raises ``ConfigurationError`` that names the key at fault, and never shows a secret.
    """
    table = toml_of(path, "the file of destinations")
    with within(f"{path}: "):
        return _destinations(path, table, environment)


def _destinations(path: Path, table: Mapping[str, Any], environment: Mapping[str, str]) -> Destinations:
    keys = TomlKeys(table, environment)
    source = keys.text("source", Destinations().source)
    keys.refuse_the_rest(others=["destinations"])
    if not _SOURCE.fullmatch(source):
        raise ConfigurationError('source: it is no URI reference. Write "/shop" or "https://shop.example"')
    named = table.get("destinations", {})
    if not isinstance(named, dict):
        raise ConfigurationError("destinations: write [destinations.NAME] with url and events below it")
    return Destinations({name: _described(path, name, value, environment) for name, value in named.items()}, source)


def _described(path: Path, name: str, table: Any, environment: Mapping[str, str]) -> Described:
    where = f"destinations.{name[:80]}"
    if not _NAME.fullmatch(name):
        raise ConfigurationError(f"{where}: a name has up to 40 lower-case letters, digits, '-' and '_'")
    if not isinstance(table, dict):
        raise ConfigurationError(f"{where}: write [{where}] with url and events below it")
    limit = read_limit({key: table[key] for key in _LIMITS if key in table}, where) or Limit()
    with within(f"{where}: "):
        own = {key: value for key, value in table.items() if key not in _COMMON}
        for key in own:
            if close := difflib.get_close_matches(key, _COMMON, n=1, cutoff=_ALIKE):
                raise ConfigurationError(f"{key[:80]}: there is no such key. Did you mean {close[0]}?")
        keys = TomlKeys(table, environment)
        after_failure: Any = keys.choice("after_failure", ("wait", "skip"), "wait")
        return Described(
            name,
            events=_patterns(keys),
            make=partial(_make, path, name, own, environment),
            after_failure=after_failure,
            limit=limit,
            maintenance=_windows(keys),
            backfill=keys.flag("backfill", default=False),
        )


def _make(path: Path, name: str, own: Mapping[str, Any], environment: Mapping[str, str]) -> Destination:
    with within(f"{path}: destinations.{name}: "):
        return destination_of(name, own, environment)


def _patterns(keys: TomlKeys) -> tuple[str, ...]:
    patterns = keys.texts("events")
    if not patterns:
        raise ConfigurationError('events: it is empty. Write ["order.*"], or ["*"] for all')
    with within("events: "):
        for pattern in patterns:
            check_pattern(pattern)
    return patterns


def _windows(keys: TomlKeys) -> tuple[MaintenanceWindow, ...]:
    written = keys.texts("maintenance", ())
    with within("maintenance: "):
        return tuple(map(read_window, written))
