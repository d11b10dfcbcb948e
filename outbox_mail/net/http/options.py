"""Where and how to reach a server over HTTP."""

from __future__ import annotations

import ssl
from dataclasses import dataclass, field
from typing import Final
from urllib.parse import quote

from outbox_mail.errors import ConfigurationError

KEEP_SECONDS: Final = 1.5
"""Shorter than the patience of any usual server. Gunicorn's is 2 s, that of uvicorn, Node and Apache 5 s. What is sent
while the server closes is lost, and nobody knows whether it arrived."""


@dataclass(frozen=True, slots=True)
class HttpOptions:
    """Where and how to reach an API. Durations are in seconds."""

    api: str
    """Where its paths begin, without a slash at the end: ``https://api.example.com``. Errors name it."""
    key: str = field(default="", repr=False)
    ca_file: str | None = None
    """Certificates (PEM) of the authorities to trust instead of the system's."""
    proxy: str | None = field(default=None, repr=False)
    """The HTTP proxy to go through. The environment's is never used."""
    connect_seconds: float = 15.0
    """Bound on connecting, within the send's deadline."""
    keep_seconds: float = KEEP_SECONDS
    """A connection idle for longer is not used again."""

    def scrub(self, text: str) -> str:
        """``text`` without the key, however a server may have echoed it."""
        for secret in {self.key, quote(self.key, safe="")} - {""}:
            text = text.replace(secret, "***")
        return text

    def ssl_context(self) -> ssl.SSLContext:
        """A client context as the options say; ``ConfigurationError`` when ``ca_file`` can't be read."""
        try:
            return ssl.create_default_context(cafile=self.ca_file)
        except (OSError, ssl.SSLError) as error:
            raise ConfigurationError(f"ca_file={self.ca_file} can't be read as PEM ({error})") from None
