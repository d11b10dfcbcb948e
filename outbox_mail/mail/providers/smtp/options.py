"""What an ``smtp://`` or ``smtps://`` URL says."""

from __future__ import annotations

import base64
import ssl
from dataclasses import dataclass, field, replace
from enum import StrEnum
from typing import TYPE_CHECKING, Final
from urllib.parse import SplitResult

from outbox_mail.errors import ConfigurationError
from outbox_mail.mail.providers.smtp.oauth import OAUTH_OPTIONS, SERVICES, oauth_from_query
from outbox_mail.mail.providers.url import (
    Query,
    parse_credentials,
    parse_host_and_port,
    parse_oauth_username,
    reject_path,
)
from outbox_mail.text import mask_secrets

if TYPE_CHECKING:
    from outbox_mail.mail.providers.smtp.oauth_tokens import TokenSource

_PORTS: Final = {"smtp": 587, "smtps": 465}


class Tls(StrEnum):
    """How the connection is protected."""

    IMPLICIT = "implicit"
    """From the first byte: ``smtps://``."""
    REQUIRED = "required"
    """STARTTLS, or nothing is sent: the default of ``smtp://``."""
    OPTIONAL = "optional"
    """STARTTLS if offered. Somebody on the way can take the offer out."""
    NONE = "none"


class Auth(StrEnum):
    """The SASL mechanisms that this client speaks."""

    PLAIN = "plain"
    LOGIN = "login"
    XOAUTH2 = "xoauth2"
    OAUTHBEARER = "oauthbearer"


BY_PASSWORD: Final = (Auth.PLAIN, Auth.LOGIN)
BY_TOKEN: Final = (Auth.XOAUTH2, Auth.OAUTHBEARER)


@dataclass(frozen=True, slots=True)
class SmtpOptions:
    """Where and how to connect. Durations are in seconds."""

    host: str
    port: int
    tls: Tls = Tls.REQUIRED
    username: str | None = field(default=None, repr=False)
    password: str | None = field(default=None, repr=False)
    """Where there are ``tokens``: the one of this connection."""
    tokens: TokenSource | None = field(default=None, repr=False)
    """Where OAuth 2 takes the place of a password."""
    verify: bool = True
    """Whether the server's certificate must be valid and name ``host``."""
    ca_file: str | None = None
    """Certificates (PEM) of the authorities to trust instead of the system's."""
    auth: Auth | None = None
    """The mechanism to use; None: PLAIN where offered, else LOGIN; with ``tokens`` XOAUTH2, else OAUTHBEARER."""
    ehlo: str | None = None
    """The name to greet with; None: this machine's name if it is a full one, else its address."""
    pipelining: bool = True
    """Whether to use PIPELINING (RFC 2920) where it is offered."""
    connect_seconds: float = 15.0
    """Bound on everything from the first packet to AUTH, within the send's deadline."""
    noop_seconds: float = 10.0
    """A connection idle for longer is asked by NOOP before it is used again."""
    keep_seconds: float = 2.0
    """A connection idle for longer is not used again."""
    max_age_seconds: float = 600.0
    max_mails: int = 100
    """Mails on one connection, at most."""

    def scrub(self, text: str) -> str:
        """``text`` without password or token, however a server may have echoed it."""
        if self.tokens and self.password is None:
            return replace(self, password=self.tokens.in_use).scrub(text)
        if self.username is None or not self.password:
            return text
        messages = [self.bearer_message(mechanism) for mechanism in BY_TOKEN] if self.tokens else [self.plain_token()]
        encoded = [base64.b64encode(secret).decode() for secret in (*messages, self.password.encode())]
        return mask_secrets(text, [*encoded, self.password])

    @property
    def mechanisms(self) -> tuple[Auth, ...]:
        """Those that may be used, the best first."""
        return (self.auth,) if self.auth else BY_TOKEN if self.tokens else BY_PASSWORD

    def plain_token(self) -> bytes:
        """The message of SASL PLAIN (RFC 4616)."""
        return f"\0{self.username or ''}\0{self.password or ''}".encode()

    def bearer_message(self, mechanism: Auth) -> bytes:
        """The message of XOAUTH2, as Google and Microsoft define it, or of OAUTHBEARER (RFC 7628)."""
        name = self.username or ""
        if mechanism is Auth.XOAUTH2:
            return f"user={name}\1auth=Bearer {self.password}\1\1".encode()
        name = name.replace("=", "=3D").replace(",", "=2C")
        return f"n,a={name},\1host={self.host}\1port={self.port}\1auth=Bearer {self.password}\1\1".encode()

    def ssl_context(self) -> ssl.SSLContext:
        """A client context as the options say; ``ConfigurationError`` when ``ca_file`` can't be read."""
        try:
            context = ssl.create_default_context(cafile=self.ca_file)
        except (OSError, ssl.SSLError) as error:
            raise ConfigurationError(f"provider URL: ca_file={self.ca_file} can't be read as PEM ({error})") from None
        if not self.verify:
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE
        return context


def options_from_url(url: SplitResult) -> SmtpOptions:
    """The options in a URL. Raises ``ConfigurationError`` that names what is allowed and shows no password."""
    reject_path(url)
    host, port = parse_host_and_port(url, _PORTS[url.scheme])
    query = Query(url)
    explicit = url.scheme == "smtp"
    modes = (Tls.REQUIRED, Tls.OPTIONAL, Tls.NONE) if explicit else (Tls.IMPLICIT,)
    options = SmtpOptions(
        host=host,
        port=port,
        tls=Tls(query.choice("tls", [mode.value for mode in modes], modes[0].value)),
        verify=query.flag("verify", default=True),
        ca_file=query.text("ca_file"),
        ehlo=query.text("ehlo", pattern=r"[A-Za-z0-9](?:[A-Za-z0-9.-]*[A-Za-z0-9])?|\[[0-9A-Za-z:.]+\]"),
        pipelining=query.flag("pipelining", default=True),
        connect_seconds=query.number("connect_seconds", 15.0, lowest=0.1, highest=600),
        noop_seconds=query.number("noop_seconds", 10.0, lowest=0, highest=3600),
        keep_seconds=query.number("keep_seconds", 2.0, lowest=0, highest=3600),
        max_age_seconds=query.number("max_age_seconds", 600.0, lowest=0, highest=86400),
        max_mails=int(query.number("max_mails", 100, lowest=1, highest=1_000_000)),
    )
    options = _with_login(options, url, query)
    query.refuse_the_rest()
    if options.auth and options.username is None:
        raise ConfigurationError("provider URL: auth=… is given without a user name and password before the @")
    return options


def _with_login(options: SmtpOptions, url: SplitResult, query: Query) -> SmtpOptions:
    service = query.choice("oauth", list(SERVICES), "")
    allowed = BY_TOKEN if service else BY_PASSWORD
    chosen = query.choice("auth", [each.value for each in allowed], "")
    auth = Auth(chosen) if chosen else None
    if not service:
        if query.has_any(OAUTH_OPTIONS):
            raise ConfigurationError(
                f"provider URL: OAuth 2 needs to know whose it is. Add oauth= and one of {', '.join(SERVICES)}"
            )
        username, password = parse_credentials(url)
        return replace(options, username=username, password=password, auth=auth)
    mailbox = parse_oauth_username(url)
    oauth = oauth_from_query(query, service, mailbox, options.ca_file)
    # It needs an extra, which nobody else does.
    from outbox_mail.mail.providers.smtp.oauth_tokens import TokenSource  # noqa: PLC0415

    return replace(options, username=mailbox, auth=auth, tokens=TokenSource(oauth))
