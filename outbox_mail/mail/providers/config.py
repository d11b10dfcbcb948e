"""Parses the providers file, which defines named providers and routing rules."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from outbox_mail.config.files import read_toml
from outbox_mail.config.secret_files import read_secret
from outbox_mail.config.toml_table import TomlKeys, prefix_errors
from outbox_mail.errors import ConfigurationError
from outbox_mail.mail.providers.base import Provider
from outbox_mail.mail.providers.known_limits import get_known_limits
from outbox_mail.mail.providers.registry import provider_from_url
from outbox_mail.mail.routes import Routes, routes_from_toml
from outbox_mail.outbox.deliver.rate_limits import LIMIT_KEYS, RateLimits, read_domain_limits, read_limit
from outbox_mail.settings import Settings

_NAME: Final = re.compile(r"[a-z0-9][a-z0-9_-]{0,49}")
_KEYS: Final = ("providers", "routes", "recipient_domains")
_URL_KEYS: Final = frozenset({"url", "url_variable"})


@dataclass(frozen=True, slots=True)
class ProviderConfig:
    """Validated provider configuration. Holds no connections."""

    urls: Mapping[str, str] = field(repr=False)
    """Provider URLs by name, in file order. They contain secrets, so display them only through ``redact_url``."""
    routes: Routes
    limits: RateLimits = field(default_factory=RateLimits)

    @property
    def only(self) -> str | None:
        """The provider's name if exactly one is configured, otherwise None."""
        return self.routes.providers[0] if len(self.urls) == 1 else None

    def make(self) -> dict[str, Provider]:
        """Create the providers. Raises a ``ConfigurationError`` that names the one that failed."""
        instances: dict[str, Provider] = {}
        for name, url in self.urls.items():
            with prefix_errors(f"providers.{name}: "):
                instances[name] = provider_from_url(url)
        return instances


def load_provider_config(settings: Settings) -> ProviderConfig:
    """Load the providers file from ``settings.providers``, or else the single provider from ``provider_url``.

    Raises ``ConfigurationError`` if the configuration is invalid.
    """
    if settings.providers:
        return read_providers(Path(settings.providers), os.environ)
    url = settings.provider_url.get_secret_value()
    try:
        name = provider_from_url(url).name
    except ConfigurationError as error:
        raise ConfigurationError(f"OUTBOX_MAIL_PROVIDER_URL: {str(error).removeprefix('provider URL: ')}") from None
    limit = read_limit(get_known_limits(url), name)
    return ProviderConfig({name: url}, Routes((name,)), RateLimits({name: limit} if limit else {}))


def read_providers(path: Path, environment: Mapping[str, str]) -> ProviderConfig:
    """Read and validate the providers file, resolving each ``url_variable`` in ``environment``.

    Raises a ``ConfigurationError`` that names the invalid key and never includes a URL.
    """
    table = read_toml(path, "the providers file")
    with prefix_errors(f"{path}: "):
        return _parse_config(table, environment)


def _parse_config(table: Mapping[str, Any], environment: Mapping[str, str]) -> ProviderConfig:
    TomlKeys(table, environment).refuse_the_rest(others=_KEYS)
    providers = table.get("providers")
    if not isinstance(providers, dict) or not providers:
        raise ConfigurationError("providers: no provider is defined. Add a [providers.NAME] table with a url")
    urls = {name: _read_url(name, value, environment) for name, value in providers.items()}
    limits = {
        name: limit
        for name, url in urls.items()
        if (limit := read_limit({**get_known_limits(url), **providers[name]}, f"providers.{name}"))
    }
    return ProviderConfig(
        urls,
        routes_from_toml(table.get("routes", []), tuple(urls)),
        RateLimits(limits, read_domain_limits(table.get("recipient_domains", {}))),
    )


def _read_url(name: str, value: object, environment: Mapping[str, str]) -> str:
    key_path = f"providers.{name[:80]}"
    if not _NAME.fullmatch(name):
        raise ConfigurationError(f"{key_path}: invalid name. Use up to 50 lowercase letters, digits, '-' and '_'")
    if not isinstance(value, dict):
        raise ConfigurationError(f"{key_path}: must be a table. Write [{key_path}] with a url below it")
    with prefix_errors(f"{key_path}."):
        TomlKeys(value, environment).refuse_the_rest(others=_URL_KEYS | LIMIT_KEYS)
    if len(_URL_KEYS & value.keys()) != 1:
        raise ConfigurationError(f"{key_path}: set either url or, if the URL contains a secret, url_variable")
    key = "url" if "url" in value else "url_variable"
    text = value[key]
    if not isinstance(text, str) or not text:
        raise ConfigurationError(f"{key_path}.{key}: must be a non-empty string")
    if key == "url":
        return text
    if not (url := read_secret(environment, text)):
        raise ConfigurationError(f"{key_path}.url_variable: {text} is not set. Set it to the provider URL")
    return url
