"""What the URL of a provider with an HTTP API says."""

from __future__ import annotations

from typing import Final
from urllib.parse import SplitResult, unquote, urlsplit

from outbox_mail.errors import ConfigurationError
from outbox_mail.mail.providers.url import Query
from outbox_mail.net.http.options import HttpOptions
from outbox_mail.net.tcp import is_loopback

_NO_KEY: Final = "Percent-encode special characters in it (@ is %40, / is %2F, # is %23)"


def key_of(url: SplitResult) -> str:
    """The key that stands before the ``@``, percent-decoded. Raises ``ConfigurationError`` when there is none."""
    key = unquote(url.username or "")
    if not key or url.password is not None:
        raise ConfigurationError(f"provider URL: write the key before an @: {url.scheme}://key@. {_NO_KEY}")
    if not key.isascii() or not key.isprintable() or " " in key:
        raise ConfigurationError("provider URL: the key has a space, control or non-ASCII character")
    return key


def refuse_all_but_key(url: SplitResult) -> None:
    """Raise ``ConfigurationError`` when there is a host or path behind the key."""
    if url.netloc.rpartition("@")[2] or url.path:
        raise ConfigurationError(
            f"provider URL: write the key before an @, and no host or path behind it: {url.scheme}://key@. {_NO_KEY}"
        )


def http_options(query: Query, api: str, key: str = "", *, keep_seconds: float = 15.0) -> HttpOptions:
    """The options that all such providers take: ``api``, ``ca_file``, ``proxy``, ``connect_seconds``, ``keep_seconds``.

    Raises ``ConfigurationError``. What is left in ``query`` is the caller's.
    """
    proxy = proxy_of(query)
    return HttpOptions(
        api=checked_api(query.text("api") or api),
        key=key,
        ca_file=query.text("ca_file"),
        proxy=proxy,
        connect_seconds=query.number("connect_seconds", 15.0, lowest=0.1, highest=600),
        keep_seconds=query.number("keep_seconds", keep_seconds, lowest=0, highest=3600),
    )


def proxy_of(query: Query) -> str | None:
    """The option ``proxy``. Raises ``ConfigurationError`` for one that HTTP can't go through."""
    proxy = query.text("proxy")
    if proxy is not None and _parts(proxy, "proxy").scheme not in {"http", "https"}:
        raise ConfigurationError("provider URL: proxy must be http://host:port")
    return proxy


def checked_api(api: str, name: str = "api") -> str:
    """``api`` without a slash at its end. Raises ``ConfigurationError`` for one that would show the key on the way."""
    parts = _parts(api, name)
    if "@" in parts.netloc or parts.query or parts.fragment or not parts.hostname:
        raise ConfigurationError(
            f"provider URL: {name} must be https://host or https://host:port, with a path if need be"
        )
    if parts.scheme != "https" and not (parts.scheme == "http" and is_loopback(parts.hostname)):
        raise ConfigurationError(f"provider URL: {name} must begin with https://; http:// leads to this machine only")
    return api.rstrip("/")


def _parts(url: str, name: str) -> SplitResult:
    try:
        parts = urlsplit(url)
        usable = parts.port != 0
    except ValueError:
        usable = False
    if not usable:
        raise ConfigurationError(f"provider URL: {name} can't be read as a URL")
    return parts
