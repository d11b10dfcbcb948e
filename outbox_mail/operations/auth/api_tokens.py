"""The API tokens file, which defines the callers of the HTTP API and their permissions."""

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

from outbox_mail.config.files import read_toml
from outbox_mail.config.toml_table import TomlKeys, prefix_errors
from outbox_mail.errors import ConfigurationError
from outbox_mail.events.destinations.patterns import check_pattern
from outbox_mail.mail.attachments.stores import Stores
from outbox_mail.settings import Settings

CALLER_TAG_PREFIX: Final = "api:"

_DEFAULT_RATE_PER_SECOND: Final = 100.0
_NAME: Final = re.compile(r"[a-z0-9][a-z0-9_-]{0,39}")
_HASH: Final = re.compile(r"[0-9a-f]{64}")


@dataclass(frozen=True, slots=True)
class Caller:
    """An application that uses the HTTP API."""

    name: str
    templates: tuple[str, ...] = ()
    """Patterns for the templates that the caller may enqueue."""
    events: tuple[str, ...] = ()
    """Patterns for the event types that the caller may emit."""
    rate_per_second: float = _DEFAULT_RATE_PER_SECOND
    attachments: str | None = None
    """The attachment store for the caller's files, or None if attachments are not allowed."""

    @property
    def tag(self) -> str:
        """The tag added to the caller's messages."""
        return f"{CALLER_TAG_PREFIX}{self.name}"


class CallerRegistry:
    """Looks up API callers by token."""

    def __init__(self, by_hash: Mapping[str, Caller]) -> None:
        self._by_hash = by_hash

    @property
    def names(self) -> list[str]:
        """The distinct caller names, sorted."""
        return sorted({caller.name for caller in self._by_hash.values()})

    @property
    def allows_email(self) -> bool:
        """Whether any caller may enqueue email."""
        return any(caller.templates for caller in self._by_hash.values())

    def find(self, token: str) -> Caller | None:
        """Return the caller that owns ``token``, or None. Uses constant-time comparisons."""
        token_hash = hash_token(token)
        found = None
        for known, caller in self._by_hash.items():
            if compare_digest(known, token_hash):
                found = caller
        return found


def generate_token() -> str:
    """Generate a token with 256 random bits, enough to make an unsalted hash safe to store."""
    return f"outbox_{secrets.token_urlsafe(32)}"


def hash_token(token: str) -> str:
    """Return the SHA-256 hash that the tokens file stores instead of the token."""
    return hashlib.sha256(token.encode("utf-8", "surrogateescape")).hexdigest()


def format_token_entry(name: str, hash_: str, *, templates: Sequence[str], events: Sequence[str]) -> str:
    """Return a TOML entry for the tokens file. Raises ``ConfigurationError`` for an invalid name or pattern."""
    table = {"hashes": [hash_], "templates": list(templates), "events": list(events)}
    _read_caller(name, table, {}, ())
    # A list of these strings has the same syntax in JSON and TOML.
    lines = [f"{key} = {json.dumps(texts)}\n" for key, texts in table.items() if texts]
    return "".join([f"[tokens.{name}]\n", *lines])


def load_callers(settings: Settings) -> CallerRegistry:
    """Load the callers from the file in ``settings.api_tokens``. Raises ``ConfigurationError`` if it is invalid."""
    return read_callers(Path(settings.api_tokens), os.environ, Stores(settings.attachment_stores).allowed)


def read_callers(path: Path, environment: Mapping[str, str], stores: Sequence[str]) -> CallerRegistry:
    """Read and validate the tokens file. ``stores`` are the attachment stores that workers can read.

    Raises ``ConfigurationError`` naming the invalid key.
    """
    table = read_toml(path, "the tokens file")
    by_hash: dict[str, Caller] = {}
    with prefix_errors(f"{path}: "):
        TomlKeys(table, environment).refuse_the_rest(others=["tokens"])
        entries = table.get("tokens")
        if not isinstance(entries, dict) or not entries:
            raise ConfigurationError("no tokens are defined. Create one: outbox-mail api-token NAME --template '*'")
        for name, value in entries.items():
            hashes, caller = _read_caller(name, value, environment, stores)
            for hash_ in hashes:
                if hash_ in by_hash:
                    raise ConfigurationError(f"tokens.{name}: hashes: {by_hash[hash_].name} has the same token")
                by_hash[hash_] = caller
    return CallerRegistry(by_hash)


def _read_caller(
    name: str, table: Any, environment: Mapping[str, str], stores: Sequence[str]
) -> tuple[tuple[str, ...], Caller]:
    where = f"tokens.{name[:80]}"
    if not _NAME.fullmatch(name):
        raise ConfigurationError(f"{where}: invalid name. Use up to 40 lowercase letters, digits, '-' and '_'")
    if not isinstance(table, dict):
        raise ConfigurationError(f"{where}: must be a table. Add [{where}] with the keys hashes and templates")
    with prefix_errors(f"{where}: "):
        keys = TomlKeys(table, environment)
        hashes = keys.texts("hashes")
        caller = Caller(
            name,
            templates=_read_patterns(keys, "templates"),
            events=_read_patterns(keys, "events"),
            rate_per_second=keys.number("rate_per_second", _DEFAULT_RATE_PER_SECOND, lowest=0.01, highest=100_000),
            attachments=keys.text("attachments", "").rstrip("/") or None,
        )
        keys.refuse_the_rest()
        if not hashes or not all(map(_HASH.fullmatch, hashes)):
            raise ConfigurationError(
                "hashes: must contain token hashes, not tokens. Generate them with outbox-mail api-token"
            )
        if not caller.templates and not caller.events:
            raise ConfigurationError(
                'this token has no permissions. Add templates = ["ORDER_*"] or events = ["order.*"]'
            )
        if caller.attachments and caller.attachments not in stores:
            raise ConfigurationError("attachments: unknown store. Add it to OUTBOX_MAIL_ATTACHMENT_STORES")
    return hashes, caller


def _read_patterns(keys: TomlKeys, key: str) -> tuple[str, ...]:
    patterns = keys.texts(key, ())
    with prefix_errors(f"{key}: "):
        for pattern in patterns:
            check_pattern(pattern)
    return patterns
