"""Parses ``smtp://`` and ``smtps://`` URLs."""

import base64
import ssl
from dataclasses import dataclass, field, replace
from enum import StrEnum
from typing import TYPE_CHECKING, Final
from urllib.parse import SplitResult

from outbox_mail.config.toml_table import prefix_errors
from outbox_mail.errors import ConfigurationError
from outbox_mail.mail.providers.smtp.bounce_address import validate_bounce_address
from outbox_mail.mail.providers.smtp.oauth import OAUTH_OPTIONS, SERVICES, parse_oauth_options
from outbox_mail.mail.providers.url import (
    UrlOptions,
    parse_credentials,
    parse_host_and_port,
    parse_oauth_username,
    reject_path,
)
from outbox_mail.net.http.options import HttpOptions
from outbox_mail.net.tcp import AddressFilter, allow_all_addresses
from outbox_mail.text import mask_secrets

if TYPE_CHECKING:
    from outbox_mail.net.oauth import OAuthClient

_PORTS: Final = {"smtp": 587, "smtps": 465}


class TlsMode(StrEnum):
    """The TLS mode of a connection."""

    IMPLICIT = "implicit"
    """TLS from the start of the connection, as with ``smtps://``."""
    REQUIRED = "required"
    """STARTTLS is mandatory. This is the default for ``smtp://``."""
    OPTIONAL = "optional"
    """Use STARTTLS if offered. Vulnerable to downgrade attacks."""
    NONE = "none"


class AuthMechanism(StrEnum):
    """The supported SASL mechanisms."""

    PLAIN = "plain"
    LOGIN = "login"
    XOAUTH2 = "xoauth2"
    OAUTHBEARER = "oauthbearer"


PASSWORD_MECHANISMS: Final = (AuthMechanism.PLAIN, AuthMechanism.LOGIN)
TOKEN_MECHANISMS: Final = (AuthMechanism.XOAUTH2, AuthMechanism.OAUTHBEARER)


@dataclass(frozen=True, slots=True)
class SmtpOptions:
    """SMTP connection settings."""

    host: str
    port: int
    tls: TlsMode = TlsMode.REQUIRED
    username: str | None = field(default=None, repr=False)
    password: str | None = field(default=None, repr=False)
    """The SMTP password, or the access token if OAuth is used."""
    tokens: OAuthClient | None = field(default=None, repr=False)
    """The token source, if OAuth 2 is used instead of a password."""
    verify: bool = True
    """Whether the server's certificate must be valid and match ``host``."""
    ca_file: str | None = None
    """A PEM file of CA certificates to trust instead of the system store."""
    auth: AuthMechanism | None = None
    """The SASL mechanism. By default, PLAIN is preferred to LOGIN, and XOAUTH2 to OAUTHBEARER."""
    ehlo: str | None = None
    """The client name to send in EHLO.

    The default is the local host name if it is fully qualified, and the local IP address otherwise.
    """
    pipelining: bool = True
    """Whether to use PIPELINING (RFC 2920) where it is offered."""
    connect_seconds: float = 15.0
    """The timeout for the whole handshake, including AUTH, capped by the send deadline."""
    noop_seconds: float = 10.0
    """The idle time after which a connection is checked with NOOP before reuse."""
    keep_seconds: float = 2.0
    """The idle time after which a connection is discarded."""
    max_age_seconds: float = 600.0
    max_mails: int | None = None
    """The maximum number of emails per connection. By default, it depends on the server's greeting."""
    bounces_to: str | None = None
    """The envelope sender to use instead of the From address. ``{id}`` stands for the email's id."""
    password_is_token: bool = False
    """Whether ``password`` is an access token that the application obtained itself."""
    address_filter: AddressFilter = field(default=allow_all_addresses, repr=False)
    shared_ssl_context: ssl.SSLContext | None = field(default=None, repr=False)
    """A TLS context to use instead of a new one, which would load its own copy of the trust store."""

    def redact_secrets(self, text: str) -> str:
        """Redact the password or token from ``text``, in plain and encoded forms."""
        if self.tokens and self.password is None:
            return replace(self, password=self.tokens.latest_token).redact_secrets(text)
        if self.username is None or not self.password:
            return text
        if self.tokens or self.password_is_token:
            messages = [self.build_bearer_message(mechanism) for mechanism in TOKEN_MECHANISMS]
        else:
            messages = [self.build_plain_message()]
        encoded = [base64.b64encode(secret).decode() for secret in (*messages, self.password.encode())]
        return mask_secrets(text, [*encoded, self.password])

    @property
    def mechanisms(self) -> tuple[AuthMechanism, ...]:
        """The SMTP authentication mechanisms that may be used, in order of preference."""
        if self.auth:
            return (self.auth,)
        return TOKEN_MECHANISMS if self.tokens or self.password_is_token else PASSWORD_MECHANISMS

    def build_plain_message(self) -> bytes:
        """Build the SASL PLAIN message (RFC 4616)."""
        return f"\0{self.username or ''}\0{self.password or ''}".encode()

    def build_bearer_message(self, mechanism: AuthMechanism) -> bytes:
        """Build the SASL message that carries the access token, in XOAUTH2 or OAUTHBEARER (RFC 7628) format."""
        name = self.username or ""
        if mechanism is AuthMechanism.XOAUTH2:
            return f"user={name}\1auth=Bearer {self.password}\1\1".encode()
        name = name.replace("=", "=3D").replace(",", "=2C")
        return f"n,a={name},\1host={self.host}\1port={self.port}\1auth=Bearer {self.password}\1\1".encode()

    def create_ssl_context(self) -> ssl.SSLContext:
        """Create the TLS client context. Raises ``ConfigurationError`` if ``ca_file`` is unreadable."""
        with prefix_errors("provider URL: "):
            context = HttpOptions(self.host, ca_file=self.ca_file).create_ssl_context()
        if not self.verify:
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE
        return context


def parse_smtp_options(url: SplitResult) -> SmtpOptions:
    """Parse an SMTP URL into ``SmtpOptions``.

    Raises ``ConfigurationError`` if the URL is invalid. The error message never includes the password.
    """
    reject_path(url)
    host, port = parse_host_and_port(url, _PORTS[url.scheme])
    query = UrlOptions(url)
    modes = [TlsMode.IMPLICIT]
    if url.scheme == "smtp":
        modes = [TlsMode.REQUIRED, TlsMode.OPTIONAL, TlsMode.NONE]
    options = SmtpOptions(
        host=host,
        port=port,
        tls=TlsMode(query.choice("tls", [mode.value for mode in modes], modes[0].value)),
        verify=query.flag("verify", default=True),
        ca_file=query.text("ca_file"),
        ehlo=query.text("ehlo", pattern=r"[A-Za-z0-9](?:[A-Za-z0-9.-]*[A-Za-z0-9])?|\[[0-9A-Za-z:.]+\]"),
        pipelining=query.flag("pipelining", default=True),
        connect_seconds=query.number("connect_seconds", 15.0, lowest=0.1, highest=600),
        noop_seconds=query.number("noop_seconds", 10.0, lowest=0, highest=3600),
        keep_seconds=query.number("keep_seconds", 2.0, lowest=0, highest=3600),
        max_age_seconds=query.number("max_age_seconds", 600.0, lowest=0, highest=86400),
        max_mails=int(query.number("max_mails", 0, lowest=1, highest=1_000_000)) or None,
        bounces_to=query.address("bounces_to"),
    )
    if options.bounces_to is not None:
        validate_bounce_address(options.bounces_to)
    options = _add_credentials(options, url, query)
    query.reject_unknown()
    if options.auth and options.username is None:
        raise ConfigurationError(
            "provider URL: auth=… is given without a user name and password. Add user:password@ before the host, or "
            "remove the auth option"
        )
    return options


def _add_credentials(options: SmtpOptions, url: SplitResult, query: UrlOptions) -> SmtpOptions:
    service = query.choice("oauth", list(SERVICES), "")
    allowed = TOKEN_MECHANISMS if service else PASSWORD_MECHANISMS
    chosen = query.choice("auth", [each.value for each in allowed], "")
    auth = AuthMechanism(chosen) if chosen else None
    if not service:
        if query.has_any_option(OAUTH_OPTIONS):
            raise ConfigurationError(
                "provider URL: OAuth 2 options are given, but no OAuth service is selected. "
                f"Set the oauth option to one of {', '.join(SERVICES)}"
            )
        username, password = parse_credentials(url)
        return replace(options, username=username, password=password, auth=auth)
    mailbox = parse_oauth_username(url)
    tokens = parse_oauth_options(query, service, mailbox, options.ca_file)
    return replace(options, username=mailbox, auth=auth, tokens=tokens)
