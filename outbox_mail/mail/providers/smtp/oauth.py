"""Parses the OAuth 2 options of an SMTP URL."""

from dataclasses import dataclass
from functools import partial
from typing import Final

from outbox_mail.config.secret_files import Secret
from outbox_mail.errors import ConfigurationError
from outbox_mail.mail.providers.http.options import parse_proxy, validate_api_url
from outbox_mail.mail.providers.smtp.oauth_tokens import sign_jwt_assertion
from outbox_mail.mail.providers.url import UrlOptions
from outbox_mail.net.http.options import HttpOptions
lazy from outbox_mail.net.http.client import HttpClient
lazy from outbox_mail.net.oauth import OAuthClient, OAuthGrant


@dataclass(frozen=True, slots=True)
class OAuthService:
    """An OAuth service's token endpoint and SMTP scopes."""

    token_url: str = ""
    application_scope: str = ""
    """The OAuth scope to request when authenticating with client credentials or a service account."""
    mailbox_scope: str = ""
    """The OAuth scope to request with a refresh token. If empty, the originally granted scope applies."""


SERVICES: Final = {
    "microsoft": OAuthService(
        "https://login.microsoftonline.com/{tenant}/oauth2/v2.0/token",
        "https://outlook.office365.com/.default",
        "https://outlook.office.com/SMTP.Send offline_access",
    ),
    "google": OAuthService("https://oauth2.googleapis.com/token", "https://mail.google.com/"),
    "generic": OAuthService(),
}
OAUTH_OPTIONS: Final = frozenset(
    {
        "token_url",
        "tenant",
        "client_id",
        "client_secret",
        "client_auth",
        "refresh_token",
        "scope",
        "service_account_key",
    }
)
"""The names of the URL options that are valid only with OAuth 2.

Options that hold secrets may also have a ``_file`` or ``_variable`` suffix.
"""


def parse_oauth_options(query: UrlOptions, service_name: str, mailbox: str, ca_file: str | None) -> OAuthClient:
    """Parse the OAuth 2 options in the query string of an SMTP URL, and return the client for the mailbox.

    Call this after reading all other options, because it rejects any unread option as unknown. Raises a
    ``ConfigurationError`` that names the missing or unknown option, or the unreadable secret, key or CA file.
    """
    service = SERVICES[service_name]
    token_url = query.text("token_url")
    tenant = None
    key = None
    if service_name == "microsoft":
        tenant = query.text("tenant", pattern=r"[A-Za-z0-9][A-Za-z0-9.-]*")
    elif service_name == "google":
        key = query.secret("service_account_key")
    client_id = query.text("client_id", pattern=r"[!-~]+")
    secret = query.secret("client_secret")
    refresh_token = query.secret("refresh_token")
    scope = query.text("scope")
    proxy = parse_proxy(query)
    client_auth = "body"
    if service_name == "generic":
        client_auth = query.choice("client_auth", ("body", "basic"), "body")
    query.reject_unknown()

    if token_url is None and service_name == "microsoft" and tenant is None:
        raise _build_missing_option_error("tenant=… (the Microsoft Entra tenant id or domain)")
    if token_url is None and not service.token_url:
        raise _build_missing_option_error("token_url=https://…")
    if key is None:
        _require_client_credentials(service_name, client_id, secret, refresh_token)
    elif client_id or secret or refresh_token:
        raise ConfigurationError(
            "provider URL: a service account needs only its key. Remove client_id, client_secret and refresh_token"
        )
    url = token_url or service.token_url.format(tenant=tenant)
    validate_api_url(url, "token_url")
    scope = scope or (service.mailbox_scope if refresh_token else service.application_scope)

    grant = OAuthGrant(
        url,
        scope=scope,
        client_id=client_id or "",
        client_secret=secret,
        refresh_token=refresh_token,
        client_auth=client_auth,
        sign_assertion=partial(sign_jwt_assertion, key, mailbox, scope, url) if key else None,
        assertion_key=key,
        subject=mailbox if key else "",
        keeps_earlier_tokens=service_name != "generic",
    )
    return OAuthClient(grant, HttpClient(HttpOptions(api=url, ca_file=ca_file, proxy=proxy)))


def _require_client_credentials(
    service_name: str, client_id: str | None, secret: Secret | None, refresh_token: Secret | None
) -> None:
    """Check that a URL without a service account key has the options that the service needs instead."""
    if service_name == "google":
        if client_id is None:
            raise _build_missing_option_error("service_account_key_file=…, or client_id=…")
        if refresh_token is None:
            raise _build_missing_option_error("refresh_token_file=…")
    elif client_id is None:
        raise _build_missing_option_error("client_id=…")
    elif refresh_token is None and secret is None:
        raise _build_missing_option_error("client_secret_file=…")


def _build_missing_option_error(option: str) -> ConfigurationError:
    return ConfigurationError(f"provider URL: a required OAuth option is missing. Add {option}")
