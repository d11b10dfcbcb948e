"""Validate the arguments that code written for Django's SMTP backend passes to the outbox backend."""

from collections.abc import Mapping
from contextlib import suppress
from typing import Final
from urllib.parse import unquote, urlsplit

from django.conf import settings

from outbox_mail.config.django_settings import read_variable
from outbox_mail.config.environment import clean_environment_value
from outbox_mail.django.options import NEVER_DEFAULTS
from outbox_mail.errors import InvalidRequestError

_SERVER_SETTINGS: Final = {"host": "EMAIL_HOST", "username": "EMAIL_HOST_USER", "password": "EMAIL_HOST_PASSWORD"}
"""The arguments that choose who sends an email, and the Django setting for each."""
_TRANSPORT_ARGUMENTS: Final = frozenset({"port", "use_tls", "use_ssl", "timeout", "ssl_keyfile", "ssl_certfile"})
"""These only say how to reach the server, which workers know from the provider's URL."""


def validate_connection_arguments(arguments: Mapping[str, object]) -> None:
    """Raise ``InvalidRequestError`` for an unknown argument, or for a server or login other than the project's."""
    for name, value in arguments.items():
        # Django itself passes username=None.
        if not value or name in _TRANSPORT_ARGUMENTS:
            continue
        if name in NEVER_DEFAULTS:
            raise InvalidRequestError(name, "cannot be a default for all of a mailer's email", NEVER_DEFAULTS[name])
        if name not in _SERVER_SETTINGS:
            raise InvalidRequestError(name, "the outbox backend has no such argument", "Remove it, or fix its spelling")
        usual = (getattr(settings, _SERVER_SETTINGS[name], None), _read_provider_login().get(name))
        if _normalize(name, value) not in {_normalize(name, each) for each in usual if each}:
            raise InvalidRequestError(
                name,
                "the outbox backend cannot use a server or login other than the project's, because workers choose it",
                "Remove the argument. For a tenant's server, pass account and set OUTBOX_MAIL_ACCOUNT_PROVIDER. "
                "For another server or login, define a named provider and route to "
                "it by tag or sender domain (docs/how-to/use-several-providers.md)",
            )


def _read_provider_login() -> dict[str, str]:
    with suppress(ValueError):
        url = urlsplit(clean_environment_value(read_variable("OUTBOX_MAIL_PROVIDER_URL")))
        parts = {"host": url.hostname, "username": url.username, "password": url.password}
        return {name: unquote(part) for name, part in parts.items() if part}
    return {}


def _normalize(name: str, value: object) -> str:
    if name != "host":
        return str(value)
    host = str(value).lower().removesuffix(".")
    return "localhost" if host in {"127.0.0.1", "::1"} else host
