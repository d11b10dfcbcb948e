"""What an SMTP URL says of OAuth 2: who gives tokens for a mailbox, and what the server asks for them."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final

from outbox_mail.errors import ConfigurationError
from outbox_mail.mail.providers.http.options import parse_proxy, validate_api_url
from outbox_mail.mail.providers.url import Query, Secret


@dataclass(frozen=True, slots=True)
class Service:
    """Where a service gives tokens, and the scopes in which SMTP is included."""

    token_url: str = ""
    application_scope: str = ""
    """For an application that signs in by itself."""
    mailbox_scope: str = ""
    """For one to which a person once gave a refresh token; empty: the one that was agreed to."""


SERVICES: Final = {
    "microsoft": Service(
        "https://login.microsoftonline.com/{tenant}/oauth2/v2.0/token",
        "https://outlook.office365.com/.default",
        "https://outlook.office.com/SMTP.Send offline_access",
    ),
    "google": Service("https://oauth2.googleapis.com/token", "https://mail.google.com/"),
    "generic": Service(),
}
OAUTH_OPTIONS: Final = frozenset(
    {"token_url", "tenant", "client_id", "client_secret", "refresh_token", "scope", "service_account_key"}
)
"""What tells that OAuth 2 is meant. A secret's may have ``_file`` or ``_variable`` behind its name."""


@dataclass(frozen=True, slots=True)
class OAuthOptions:
    """How to get tokens for ``mailbox``: by a service account's key, else a refresh token, else the application's own
    secret."""

    token_url: str
    mailbox: str = field(repr=False)
    scope: str
    client_id: str | None = None
    client_secret: Secret | None = None
    refresh_token: Secret | None = None
    service_account_key: Secret | None = None
    ca_file: str | None = None
    proxy: str | None = field(default=None, repr=False)


def oauth_from_query(query: Query, service_name: str, mailbox: str, ca_file: str | None) -> OAuthOptions:
    """The options of a URL with ``oauth=<service_name>``, the last that are read.

    Raises ``ConfigurationError`` that names what is missing or not known.
    """
    service = SERVICES[service_name]
    token_url = query.text("token_url")
    tenant = query.text("tenant", pattern=r"[A-Za-z0-9][A-Za-z0-9.-]*") if service_name == "microsoft" else None
    key = query.secret("service_account_key") if service_name == "google" else None
    client_id = query.text("client_id", pattern=r"[!-~]+")
    secret, refresh_token = query.secret("client_secret"), query.secret("refresh_token")
    scope, proxy = query.text("scope"), parse_proxy(query)
    query.refuse_the_rest()
    if token_url is None and service_name == "microsoft" and tenant is None:
        raise _missing("tenant=… (the directory's id or domain)")
    if token_url is None and not service.token_url:
        raise _missing("token_url=https://…")
    if key is None and client_id is None:
        raise _missing("client_id=…" if service_name != "google" else "service_account_key_file=…, or client_id=…")
    if key is None and refresh_token is None and (service_name == "google" or secret is None):
        raise _missing("refresh_token_file=…" if service_name == "google" else "client_secret_file=…")
    if key is not None and (client_id or secret or refresh_token):
        raise ConfigurationError(
            "provider URL: a service account needs its key alone: leave out client_id, client_secret and refresh_token"
        )
    url = token_url or service.token_url.format(tenant=tenant)
    validate_api_url(url, "token_url")
    return OAuthOptions(
        token_url=url,
        mailbox=mailbox,
        scope=scope or (service.mailbox_scope if refresh_token else service.application_scope),
        client_id=client_id,
        client_secret=secret,
        refresh_token=refresh_token,
        service_account_key=key,
        ca_file=ca_file,
        proxy=proxy,
    )


def _missing(what: str) -> ConfigurationError:
    return ConfigurationError(f"provider URL: with oauth it needs {what}")
