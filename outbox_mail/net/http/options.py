"""HTTP connection settings."""

import ssl
from dataclasses import dataclass, field
from typing import Final
from urllib.parse import quote

from outbox_mail.errors import ConfigurationError
from outbox_mail.net.tcp import describe_os_error

KEEP_ALIVE_SECONDS: Final = 1.5
"""How long an idle connection is kept for reuse.

This is shorter than common server keep-alive timeouts (Gunicorn: 2 s; uvicorn, Node and Apache: 5 s), because a
request sent while the server closes the connection has an unknown outcome.
"""


@dataclass(frozen=True, slots=True)
class HttpOptions:
    """The settings for connecting to one HTTP API."""

    api: str
    """The URL to which paths are appended, such as ``https://api.example.com``. It appears in error messages."""
    key: str = field(default="", repr=False)
    ca_file: str | None = None
    """A PEM file of CA certificates to trust instead of the system store."""
    proxy: str | None = field(default=None, repr=False)
    """The HTTP proxy URL. Proxy environment variables are ignored."""
    connect_seconds: float = 15.0
    """The connect timeout, capped by the send deadline."""
    keep_seconds: float = KEEP_ALIVE_SECONDS
    """The idle time after which a connection is discarded."""
    client_cert: str | None = None
    """A PEM file with the client certificate for mutual TLS. It may also contain the private key."""
    client_key: str | None = field(default=None, repr=False)
    """A PEM file with the unencrypted private key, if that is not in ``client_cert``."""
    shared_ssl_context: ssl.SSLContext | None = field(default=None, repr=False)
    """A TLS context to use instead of a new one, which would load its own copy of the trust store."""

    def redact_secrets(self, text: str) -> str:
        """Return ``text`` with the API key masked, in both its plain and percent-encoded forms."""
        for secret in {self.key, quote(self.key, safe="")} - {""}:
            text = text.replace(secret, "***")
        return text

    def create_ssl_context(self) -> ssl.SSLContext:
        """Create the TLS client context. Raises ``ConfigurationError`` if a certificate or key is unreadable."""
        try:
            context = ssl.create_default_context(cafile=self.ca_file)
        except (OSError, ssl.SSLError) as error:
            raise ConfigurationError(
                f"ca_file={self.ca_file} can't be read as PEM ({error}). Set ca_file to the path of a PEM file of CA "
                "certificates"
            ) from None
        if self.client_cert:
            try:
                # Without a password argument, OpenSSL would prompt on the terminal for an encrypted key.
                context.load_cert_chain(self.client_cert, self.client_key, password="")
            except OSError as error:
                raise ConfigurationError(
                    f"client_cert: the certificate and its key can't be loaded ({describe_os_error(error)}). Set "
                    "client_cert and client_key to the paths of a PEM certificate and its unencrypted private key"
                ) from None
        return context
