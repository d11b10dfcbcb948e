"""Who may use the HTTP service, and for what: the file of tokens."""

from __future__ import annotations

import hashlib
import json
import os
import re
import secrets
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from hmac import compare_digest
from pathlib import Path
from typing import Any, Final

from outbox_mail.config.files import toml_of
from outbox_mail.config.toml_table import TomlKeys, within
from outbox_mail.errors import ConfigurationError
from outbox_mail.events.destinations.patterns import check_pattern
from outbox_mail.mail.attachments.stores import Stores
from outbox_mail.settings import Settings

TAG: Final = "api:"

_RATE: Final = 100.0
_NAME: Final = re.compile(r"[a-z0-9][a-z0-9_-]{0,39}")
_HASH: Final = re.compile(r"[0-9a-f]{64}")


@dataclass(frozen=True, slots=True)
class Caller:
    """An application that asks over HTTP."""

    name: str
    templates: tuple[str, ...] = ()
    """Patterns of the templates that it may have mailed."""
    events: tuple[str, ...] = ()
    """Patterns of the types that it may emit."""
    rate_per_second: float = _RATE
    attachments: str | None = None
    """The attachment store that has its files; None: it may attach none."""

    @property
    def tag(self) -> str:
        """What its messages are marked with."""
        return f"{TAG}{self.name}"


class Callers:
    """The callers that have a token."""

    def __init__(self, by_hash: Mapping[str, Caller]) -> None:
        self._by_hash = by_hash

    @property
    def names(self) -> list[str]:
        """Each once."""
        return sorted({caller.name for caller in self._by_hash.values()})

    @property
    def want_mail(self) -> bool:
        """Whether some may have a template mailed."""
        return any(caller.templates for caller in self._by_hash.values())

    def find(self, token: str) -> Caller | None:
        """Whose token it is. How long that takes says nothing about the others."""
        given = hash_of(token)
        found = None
        for known, caller in self._by_hash.items():
            if compare_digest(known, given):
                found = caller
        return found


def new_token() -> str:
    """Of 256 random bits: so a plain hash of it tells nobody what it is."""
    return f"outbox_{secrets.token_urlsafe(32)}"


def hash_of(token: str) -> str:
    """What the file has in the token's place."""
    return hashlib.sha256(token.encode("utf-8", "surrogateescape")).hexdigest()


def table_of(name: str, hash_: str, *, templates: Sequence[str], events: Sequence[str]) -> str:
    """The lines for the file. Raises ``ConfigurationError`` for a name or pattern that it may not have."""
    table = {"hashes": [hash_], "templates": list(templates), "events": list(events)}
    _read(name, table, {}, ())
    # A list of such texts is the same in JSON and in TOML.
    lines = [f"{key} = {json.dumps(texts)}\n" for key, texts in table.items() if texts]
    return "".join([f"[tokens.{name}]\n", *lines])


def callers_of(settings: Settings) -> Callers:
    """Those of the file that ``settings.api_tokens`` names. Raises ``ConfigurationError`` as ``read_callers``."""
    return read_callers(Path(settings.api_tokens), os.environ, Stores(settings.attachment_stores).allowed)


def read_callers(path: Path, environment: Mapping[str, str], stores: Sequence[str]) -> Callers:
    """Read the file strictly; ``stores`` are those that workers read attachments from.

    Raises ``ConfigurationError`` that names the key at fault.
    """
    table = toml_of(path, "the file of tokens")
    by_hash: dict[str, Caller] = {}
    with within(f"{path}: "):
        TomlKeys(table, environment).refuse_the_rest(others=["tokens"])
        named = table.get("tokens")
        if not isinstance(named, dict) or not named:
            raise ConfigurationError("it has no token. Make one: outbox-mail api-token NAME --template '*'")
        for name, value in named.items():
            hashes, caller = _read(name, value, environment, stores)
            for hash_ in hashes:
                if hash_ in by_hash:
                    raise ConfigurationError(f"tokens.{name}: hashes: {by_hash[hash_].name} has the same token")
                by_hash[hash_] = caller
    return Callers(by_hash)


def _read(
    name: str, table: Any, environment: Mapping[str, str], stores: Sequence[str]
) -> tuple[tuple[str, ...], Caller]:
    where = f"tokens.{name[:80]}"
    if not _NAME.fullmatch(name):
        raise ConfigurationError(f"{where}: a name has up to 40 lower-case letters, digits, '-' and '_'")
    if not isinstance(table, dict):
        raise ConfigurationError(f"{where}: write [{where}] with hashes and templates below it")
    with within(f"{where}: "):
        keys = TomlKeys(table, environment)
        hashes = keys.texts("hashes")
        caller = Caller(
            name,
            templates=_patterns(keys, "templates"),
            events=_patterns(keys, "events"),
            rate_per_second=keys.number("rate_per_second", _RATE, lowest=0.01, highest=100_000),
            attachments=keys.text("attachments", "").rstrip("/") or None,
        )
        keys.refuse_the_rest()
        if not hashes or not all(map(_HASH.fullmatch, hashes)):
            raise ConfigurationError("hashes: outbox-mail api-token makes them; the token itself must not stand here")
        if not caller.templates and not caller.events:
            raise ConfigurationError('it may do nothing. Write templates = ["ORDER_*"], or events = ["order.*"]')
        if caller.attachments and caller.attachments not in stores:
            raise ConfigurationError("attachments: it is none of OUTBOX_MAIL_ATTACHMENT_STORES. Name it there, too")
    return hashes, caller


def _patterns(keys: TomlKeys, key: str) -> tuple[str, ...]:
    patterns = keys.texts(key, ())
    with within(f"{key}: "):
        for pattern in patterns:
            check_pattern(pattern)
    return patterns
