"""Parse the providers file, which defines named providers and routing rules."""

import os
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, Final
from urllib.parse import urlsplit

from pydantic import Field, StrictBool

from outbox_mail.config.files import read_toml
from outbox_mail.config.secret_files import read_secret
from outbox_mail.config.toml_table import describe_unset_variable, prefix_errors
from outbox_mail.config.validation import (
    ConfigTable,
    NonEmptyString,
    build_slug_validator,
    validate_config,
)
from outbox_mail.errors import ConfigurationError
from outbox_mail.mail.providers.base import Provider
from outbox_mail.mail.providers.registry import provider_from_url
from outbox_mail.mail.providers.rotation import create_provider_with_rotation
from outbox_mail.mail.providers.unsigned import UnsignedProvider, is_signed_by_default
from outbox_mail.mail.routes import ProviderRoutes, parse_provider_routes
from outbox_mail.outbox.limits.rate_limits import RateLimits, SendLimitConfig, parse_domain_limits, parse_send_limit
from outbox_mail.settings import Settings

_LIMITS_BY_HOST: Final[Mapping[str | None, Mapping[str, object]]] = {
    # Slightly below 30 emails per minute, because the service measures with its own clock.
    "smtp.office365.com": {"rate_per_second": 0.48, "concurrency": 3},
}
_GRAPH_LIMITS: Final[Mapping[str, object]] = {"rate_per_second": 0.48, "concurrency": 4}


class _ProviderSchema(SendLimitConfig):
    url: NonEmptyString = Field("", repr=False)
    url_variable: NonEmptyString = ""
    dkim: StrictBool | None = None


class _ProvidersFileSchema(ConfigTable):
    providers: dict[Annotated[str, build_slug_validator(50)], _ProviderSchema] = Field(default_factory=dict)
    routes: object = Field(default_factory=list)
    recipient_domains: object = Field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class ProviderConfig:
    """The validated URLs, routing rules and rate limits of the configured email providers."""

    urls: Mapping[str, str] = field(repr=False)
    """Provider URLs by name, in file order. They contain secrets, so display them only through ``redact_url``."""
    routes: ProviderRoutes
    limits: RateLimits = field(default_factory=RateLimits)
    dkim: Mapping[str, bool] = field(default_factory=dict)
    """The ``dkim`` key of each provider that sets it in the providers file."""

    @property
    def unsigned(self) -> frozenset[str]:
        """The names of the providers that are given emails without DKIM signatures."""
        return frozenset(name for name, url in self.urls.items() if not self.dkim.get(name, is_signed_by_default(url)))

    @property
    def only_provider_name(self) -> str | None:
        """The provider's name if exactly one is configured, otherwise None."""
        return self.routes.providers[0] if len(self.urls) == 1 else None

    def create_providers(self) -> dict[str, Provider]:
        """Create all providers and return them keyed by name.

        Raises a ``ConfigurationError`` that names the misconfigured provider.
        """
        instances: dict[str, Provider] = {}
        for name in self.urls:
            with prefix_errors(f"providers.{name}: "):
                instances[name] = self.create_provider(name)
        return instances

    def create_provider(self, name: str) -> Provider:
        """Create the named provider. Raises ``ConfigurationError`` if its URL is invalid."""
        provider = create_provider_with_rotation(self.urls[name])
        return UnsignedProvider(provider) if name in self.unsigned else provider


def load_provider_config(settings: Settings) -> ProviderConfig:
    """Load the providers file if one is configured. Otherwise configure one provider from ``settings.provider_url``.

    Raises ``ConfigurationError`` if the configuration is invalid.
    """
    if settings.providers:
        return read_providers_file(Path(settings.providers), os.environ)
    return parse_provider_url(settings.provider_url.get_secret_value())


def parse_provider_url(url: str) -> ProviderConfig:
    """Return the configuration for a single provider. Raises ``ConfigurationError`` if its URL is invalid."""
    try:
        name = provider_from_url(url).name
    except ConfigurationError as error:
        raise ConfigurationError(f"OUTBOX_MAIL_PROVIDER_URL: {str(error).removeprefix('provider URL: ')}") from None
    limit = parse_send_limit(get_known_limits(url), name)
    return ProviderConfig({name: url}, ProviderRoutes((name,)), RateLimits({name: limit} if limit else {}))


def read_providers_file(path: Path, environment: Mapping[str, str]) -> ProviderConfig:
    """Read and validate the providers file, resolving each ``url_variable`` in ``environment``.

    Raises a ``ConfigurationError`` that names the invalid key and never includes a URL.
    """
    table = read_toml(path, "the providers file")
    with prefix_errors(f"{path}: "):
        file = validate_config(_ProvidersFileSchema, table)
        if not file.providers:
            raise ConfigurationError("providers: no provider is defined. Add a [providers.NAME] table with a url")
        urls = {name: _resolve_url(name, provider, environment) for name, provider in file.providers.items()}
        limits = {
            name: limit
            for name, url in urls.items()
            if (limit := parse_send_limit({**get_known_limits(url), **table["providers"][name]}, f"providers.{name}"))
        }
        routes = parse_provider_routes(file.routes, tuple(urls))
        dkim = {name: provider.dkim for name, provider in file.providers.items() if provider.dkim is not None}
        return ProviderConfig(urls, routes, RateLimits(limits, parse_domain_limits(file.recipient_domains)), dkim)


def _resolve_url(name: str, table: _ProviderSchema, environment: Mapping[str, str]) -> str:
    if bool(table.url) == bool(table.url_variable):
        raise ConfigurationError(
            f"providers.{name}: exactly one of url and url_variable must be set. Use url_variable if the URL "
            "contains a secret"
        )
    if url := table.url or read_secret(environment, table.url_variable):
        return url
    raise ConfigurationError(f"providers.{name}: url_variable: {describe_unset_variable(table.url_variable)}")


def get_known_limits(url: str) -> Mapping[str, object]:
    """Return the published rate and connection limits of the service at ``url``.

    The keys are the same as in the providers file. That file overrides them. An unknown service has none.
    """
    try:
        parts = urlsplit(url)
    except ValueError:
        # An invalid URL is reported when the provider is created.
        return {}
    if parts.scheme == "msgraph":
        return _GRAPH_LIMITS
    return _LIMITS_BY_HOST.get(parts.hostname, {}) if parts.scheme in {"smtp", "smtps"} else {}
