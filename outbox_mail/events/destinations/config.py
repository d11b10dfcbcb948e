"""Parses the destinations file: subscriptions, rate limits and maintenance windows."""

from __future__ import annotations

import difflib
import os
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Final, Literal

from outbox_mail.config.files import read_toml
from outbox_mail.config.maintenance_windows import MaintenanceWindow, read_window
from outbox_mail.config.toml_table import TomlKeys, prefix_errors
from outbox_mail.errors import ConfigurationError
from outbox_mail.events.destinations.base import Destination
from outbox_mail.events.destinations.patterns import check_pattern
from outbox_mail.events.destinations.registry import build_destination
from outbox_mail.outbox.deliver.rate_limits import Limit, read_limit
from outbox_mail.settings import Settings

_NAME: Final = re.compile(r"[a-z0-9][a-z0-9_-]{0,39}")
_SOURCE: Final = re.compile(r"[A-Za-z0-9._~:/?#\[\]@!$&'()*+,;=%-]{1,200}")
_LIMIT_KEYS: Final = ("concurrency", "rate_per_second")
_COMMON_KEYS: Final = ("events", "after_failure", "maintenance", "backfill", *_LIMIT_KEYS)
_TYPO_SIMILARITY: Final = 0.85
"""A key this similar to a common key is treated as a typo. No destination type has a valid key that close."""


@dataclass(frozen=True, slots=True)
class DestinationConfig:
    """The configuration of one destination."""

    name: str
    events: tuple[str, ...]
    """The event type patterns that the destination subscribes to."""
    make: Callable[[], Destination] = field(compare=False, repr=False)
    """Builds the destination. Raises ``ConfigurationError`` naming the invalid key."""
    after_failure: Literal["wait", "skip"] = "wait"
    """Whether an entity's later events wait for a FAILED event or skip it."""
    limit: Limit = field(default_factory=Limit)
    maintenance: tuple[MaintenanceWindow, ...] = ()
    backfill: bool = False
    """Whether a new destination receives the stored events of each entity before its live events."""


@dataclass(frozen=True, slots=True)
class Destinations:
    """All destinations of a deployment, by name."""

    described: Mapping[str, DestinationConfig] = field(default_factory=dict)
    source: str = "/outbox-mail"
    """The CloudEvents ``source``: a URI reference that identifies the producer to receivers."""

    def make(self) -> dict[str, Destination]:
        """Build all destinations. Raises ``ConfigurationError`` naming the one that is misconfigured."""
        return {name: described.make() for name, described in self.described.items()}


def load_destinations(settings: Settings) -> Destinations:
    """Read the file named by ``settings.destinations``, or return an empty configuration if that is unset.

    Raises ``ConfigurationError`` if the file is invalid.
    """
    return read_destinations(Path(settings.destinations), os.environ) if settings.destinations else Destinations()


def read_destinations(path: Path, environment: Mapping[str, str]) -> Destinations:
    """Read and validate the file. Keys specific to a destination type are validated by ``Destinations.make``.

    Raises ``ConfigurationError`` naming the invalid key. The message never includes a secret.
    """
    table = read_toml(path, "the destinations file")
    with prefix_errors(f"{path}: "):
        return _parse_file(path, table, environment)


def _parse_file(path: Path, table: Mapping[str, Any], environment: Mapping[str, str]) -> Destinations:
    keys = TomlKeys(table, environment)
    source = keys.text("source", Destinations().source)
    keys.refuse_the_rest(others=["destinations"])
    if not _SOURCE.fullmatch(source):
        raise ConfigurationError('source: must be a URI reference. Use a value like "/shop" or "https://shop.example"')
    tables = table.get("destinations", {})
    if not isinstance(tables, dict):
        raise ConfigurationError("destinations: must be a table. Add [destinations.NAME] with url and events")
    return Destinations(
        {name: _parse_destination(path, name, value, environment) for name, value in tables.items()}, source
    )


def _parse_destination(path: Path, name: str, table: Any, environment: Mapping[str, str]) -> DestinationConfig:
    key_path = f"destinations.{name[:80]}"
    if not _NAME.fullmatch(name):
        raise ConfigurationError(f"{key_path}: invalid name. Use up to 40 lowercase letters, digits, '-' and '_'")
    if not isinstance(table, dict):
        raise ConfigurationError(f"{key_path}: must be a table. Add [{key_path}] with url and events")
    limit = read_limit({key: table[key] for key in _LIMIT_KEYS if key in table}, key_path) or Limit()
    with prefix_errors(f"{key_path}: "):
        options = {key: value for key, value in table.items() if key not in _COMMON_KEYS}
        for key in options:
            if close := difflib.get_close_matches(key, _COMMON_KEYS, n=1, cutoff=_TYPO_SIMILARITY):
                raise ConfigurationError(f"{key[:80]}: unknown key. Did you mean {close[0]}?")
        keys = TomlKeys(table, environment)
        after_failure: Any = keys.choice("after_failure", ("wait", "skip"), "wait")
        return DestinationConfig(
            name,
            events=_read_patterns(keys),
            make=partial(_make, path, name, options, environment),
            after_failure=after_failure,
            limit=limit,
            maintenance=_read_windows(keys),
            backfill=keys.flag("backfill", default=False),
        )


def _make(path: Path, name: str, options: Mapping[str, Any], environment: Mapping[str, str]) -> Destination:
    with prefix_errors(f"{path}: destinations.{name}: "):
        return build_destination(name, options, environment)


def _read_patterns(keys: TomlKeys) -> tuple[str, ...]:
    patterns = keys.texts("events")
    if not patterns:
        raise ConfigurationError('events: must not be empty. Use a list like ["order.*"], or ["*"] for all types')
    with prefix_errors("events: "):
        for pattern in patterns:
            check_pattern(pattern)
    return patterns


def _read_windows(keys: TomlKeys) -> tuple[MaintenanceWindow, ...]:
    texts = keys.texts("maintenance", ())
    with prefix_errors("maintenance: "):
        return tuple(map(read_window, texts))
