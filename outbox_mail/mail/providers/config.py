"""The providers' file: several providers by name, and which mail goes by which."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from outbox_mail.config.files import toml_of
from outbox_mail.config.secret_files import secret_of
from outbox_mail.config.toml_table import TomlKeys, within
from outbox_mail.errors import ConfigurationError
from outbox_mail.mail.providers.base import Provider
from outbox_mail.mail.providers.known_limits import known_limits
from outbox_mail.mail.providers.registry import provider_from_url
from outbox_mail.mail.routes import Routes, routes_from_toml
from outbox_mail.outbox.deliver.rate_limits import LIMIT_KEYS, RateLimits, read_domain_limits, read_limit
from outbox_mail.settings import Settings

_NAME: Final = re.compile(r"[a-z0-9][a-z0-9_-]{0,49}")
_KEYS: Final = ("providers", "routes", "recipient_domains")
_URL_KEYS: Final = frozenset({"url", "url_variable"})


@dataclass(frozen=True, slots=True)
class NamedProviders:
    """What the settings say of providers, read and checked; nothing is connected."""

    urls: Mapping[str, str] = field(repr=False)
    """By name, in their order. They hold secrets: show them by ``redact_url`` alone."""
    routes: Routes
    limits: RateLimits = field(default_factory=RateLimits)

    @property
    def only(self) -> str | None:
        """The provider's name when there is but one; else None."""
        return self.routes.providers[0] if len(self.urls) == 1 else None

    def make(self) -> dict[str, Provider]:
        """The providers themselves. Raises ``ConfigurationError`` that names the one that can't be made."""
        made: dict[str, Provider] = {}
        for name, url in self.urls.items():
            with within(f"providers.{name}: "):
                made[name] = provider_from_url(url)
        return made


def named_providers(settings: Settings) -> NamedProviders:
    """The providers of the file that ``settings.providers`` names, or the one of ``provider_url`` under its own name.

    Raises ``ConfigurationError`` as ``read_providers`` and ``provider_from_url``.
    """
    if settings.providers:
        return read_providers(Path(settings.providers), os.environ)
    url = settings.provider_url.get_secret_value()
    try:
        name = provider_from_url(url).name
    except ConfigurationError as error:
        raise ConfigurationError(f"OUTBOX_MAIL_PROVIDER_URL: {str(error).removeprefix('provider URL: ')}") from None
    limit = read_limit(known_limits(url), name)
    return NamedProviders({name: url}, Routes((name,)), RateLimits({name: limit} if limit else {}))


def read_providers(path: Path, environment: Mapping[str, str]) -> NamedProviders:
    """Read the file strictly. URLs that hold secrets stand in ``environment``, under the name that the file gives.

    Raises ``ConfigurationError`` that names the key at fault, and never shows a URL.
    """
    table = toml_of(path, "the providers' file")
    with within(f"{path}: "):
        return _named(table, environment)


def _named(table: Mapping[str, Any], environment: Mapping[str, str]) -> NamedProviders:
    TomlKeys(table, environment).refuse_the_rest(others=_KEYS)
    providers = table.get("providers")
    if not isinstance(providers, dict) or not providers:
        raise ConfigurationError("providers: there is none. Write [providers.NAME] with a url below it")
    urls = {name: _url(name, value, environment) for name, value in providers.items()}
    limits = {
        name: limit
        for name, url in urls.items()
        if (limit := read_limit({**known_limits(url), **providers[name]}, f"providers.{name}"))
    }
    return NamedProviders(
        urls,
        routes_from_toml(table.get("routes", []), tuple(urls)),
        RateLimits(limits, read_domain_limits(table.get("recipient_domains", {}))),
    )


def _url(name: str, value: object, environment: Mapping[str, str]) -> str:
    where = f"providers.{name[:80]}"
    if not _NAME.fullmatch(name):
        raise ConfigurationError(f"{where}: a name has up to 50 lower-case letters, digits, '-' and '_'")
    if not isinstance(value, dict):
        raise ConfigurationError(f"{where}: write [{where}] with a url below it")
    with within(f"{where}."):
        TomlKeys(value, environment).refuse_the_rest(others=_URL_KEYS | LIMIT_KEYS)
    if len(_URL_KEYS & value.keys()) != 1:
        raise ConfigurationError(f"{where}: give either url, or url_variable for one that holds a secret")
    key = "url" if "url" in value else "url_variable"
    text = value[key]
    if not isinstance(text, str) or not text:
        raise ConfigurationError(f"{where}.{key}: it is no text")
    if key == "url":
        return text
    if not (url := secret_of(environment, text)):
        raise ConfigurationError(f"{where}.url_variable: {text} is not set. Put the provider's URL into it")
    return url
