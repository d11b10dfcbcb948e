"""URL options shared by HTTP providers."""

from typing import Final
from urllib.parse import SplitResult, unquote, urlsplit

from outbox_mail.errors import ConfigurationError
from outbox_mail.mail.providers.url import UrlOptions
from outbox_mail.net.http.options import HttpOptions
from outbox_mail.net.tcp import is_loopback

_ENCODING_HINT: Final = "Percent-encode special characters in the key (@ is %40, / is %2F, # is %23)"


def parse_api_key(url: SplitResult) -> str:
    """Return the percent-decoded API key from a provider URL.

    Raises ``ConfigurationError`` if the key is missing or invalid.
    """
    key = unquote(url.username or "")
    if not key or url.password is not None:
        raise ConfigurationError(
            f"provider URL: the API key is missing or malformed. Put it before an @, as in {url.scheme}://key@. "
            f"{_ENCODING_HINT}"
        )
    if not key.isascii() or not key.isprintable() or " " in key:
        raise ConfigurationError(
            "provider URL: the API key must not contain a space, control or non-ASCII character. Check that the key "
            "was copied correctly"
        )
    return key


def reject_host_and_path(url: SplitResult) -> None:
    """Raise ``ConfigurationError`` if the provider URL has a host or path after the API key."""
    if url.netloc.rpartition("@")[2] or url.path:
        raise ConfigurationError(
            f"provider URL: this provider takes no host or path. Use the form {url.scheme}://key@. {_ENCODING_HINT}"
        )


def parse_http_options(query: UrlOptions, api: str, key: str = "", *, keep_seconds: float = 15.0) -> HttpOptions:
    """Build ``HttpOptions`` from the URL query options that all HTTP providers support.

    These are ``api``, ``ca_file``, ``proxy``, ``connect_seconds`` and ``keep_seconds``. Other options are left in
    ``query`` for the caller to read. Raises ``ConfigurationError`` for an invalid value.
    """
    proxy = parse_proxy(query)
    return HttpOptions(
        api=validate_api_url(query.text("api") or api),
        key=key,
        ca_file=query.text("ca_file"),
        proxy=proxy,
        connect_seconds=query.number("connect_seconds", 15.0, lowest=0.1, highest=600),
        keep_seconds=query.number("keep_seconds", keep_seconds, lowest=0, highest=3600),
    )


def parse_proxy(query: UrlOptions) -> str | None:
    """Return the ``proxy`` option. Raises ``ConfigurationError`` unless it is an HTTP or HTTPS URL."""
    proxy = query.text("proxy")
    if proxy is not None and _split_url(proxy, "proxy").scheme not in {"http", "https"}:
        raise ConfigurationError("provider URL: proxy must be a URL of the form http://host:port")
    return proxy


def validate_api_url(api: str, name: str = "api") -> str:
    """Validate an API base URL and return it without a trailing slash.

    Raises ``ConfigurationError`` if the URL is malformed, or if it uses plain HTTP for a host other than localhost.
    """
    parts = _split_url(api, name)
    if "@" in parts.netloc or parts.query or parts.fragment or not parts.hostname:
        raise ConfigurationError(
            f"provider URL: {name} must be https://host or https://host:port, with an optional path"
        )
    if parts.scheme != "https" and not (parts.scheme == "http" and is_loopback(parts.hostname)):
        raise ConfigurationError(
            f"provider URL: {name} must begin with https://; http:// is only allowed for localhost"
        )
    return api.rstrip("/")


def _split_url(url: str, name: str) -> SplitResult:
    try:
        parts = urlsplit(url)
        usable = parts.port != 0
    except ValueError:
        usable = False
    if not usable:
        raise ConfigurationError(f"provider URL: {name} is not a valid URL. Check its host name and port")
    return parts
