"""Encodes HTTP/1.1 requests."""

import re
from base64 import b64encode
from collections.abc import Iterable
from dataclasses import dataclass
from functools import lru_cache
from typing import Final, NamedTuple
from urllib.parse import unquote, urlsplit

_DEFAULT_PORTS: Final = {"http": 80, "https": 443}
_MANAGED_HEADERS: Final = frozenset({"content-length", "transfer-encoding"})
"""The request headers that the client derives from the body."""
HTTP_TOKEN: Final = re.compile(r"[A-Za-z0-9!#$%&'*+.^_`|~-]+")
"""A method or header name (RFC 9110 §5.6.2)."""
_TARGET: Final = re.compile(r"[!-~]+")
_HEADER_VALUE: Final = re.compile(r"(?![ \t])[^\x00\n-\r]*(?<![ \t])")


class MalformedHttpRequestError(Exception):
    """Raised when the method, URL or a header cannot be sent. It has no text, because headers contain secrets."""


class Origin(NamedTuple):
    """The scheme, host and port of a server."""

    scheme: str
    host: str
    port: int


@dataclass(frozen=True, slots=True)
class Url:
    """The parts of a URL that a request needs."""

    origin: Origin
    host_header: str
    target: str
    """The path and query."""
    absolute_target: str
    """The URL without credentials or a fragment, for a request that a proxy forwards."""


@dataclass(frozen=True, slots=True)
class Proxy:
    """The address of an HTTP proxy, and the headers that authenticate to it."""

    origin: Origin
    headers: tuple[tuple[str, str], ...]


class Request(NamedTuple):
    """An encoded request."""

    method: str
    head: bytes
    body: bytes
    keep_alive: bool = True
    """False if the request asks the server to close the connection."""


@lru_cache(maxsize=64)
def parse_url(url: str) -> Url:
    """Parse an ASCII ``http`` or ``https`` URL. Raises ``ValueError`` for any other URL."""
    parts = urlsplit(url)
    if not url.isascii() or parts.scheme not in _DEFAULT_PORTS:
        raise ValueError("the URL must be ASCII and begin with http:// or https://")
    host, default_port = parts.hostname or "", _DEFAULT_PORTS[parts.scheme]
    name = _format_host(host)
    authority = name if parts.port is None else f"{name}:{parts.port}"
    target = parts.path or "/"
    if "?" in url.partition("#")[0]:
        target += f"?{parts.query}"
    return Url(
        origin=Origin(parts.scheme, host, parts.port or default_port),
        host_header=name if parts.port == default_port else authority,
        target=target,
        absolute_target=f"{parts.scheme}://{authority}{target}",
    )


def _format_host(host: str) -> str:
    return f"[{host}]" if ":" in host else host


def parse_proxy(url: str) -> Proxy:
    """Parse a proxy URL, which may contain a user name and password."""
    parts = urlsplit(url)
    origin = parse_url(f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}").origin
    if not parts.username:
        return Proxy(origin, ())
    credentials = f"{unquote(parts.username)}:{unquote(parts.password or '')}"
    return Proxy(origin, (("Proxy-Authorization", f"Basic {b64encode(credentials.encode()).decode()}"),))


def encode_request(
    method: str, url: Url, headers: Iterable[tuple[str, str]], body: bytes, user_agent: str, proxy: Proxy | None
) -> Request:
    """Encode a request and add the client's own headers. Raises ``MalformedHttpRequestError`` if it is malformed."""
    hosts: list[str] = []
    lines: list[str] = []
    names: set[str] = set()
    keep_alive = True
    for name, value in headers:
        lowered = name.lower()
        names.add(lowered)
        if lowered in _MANAGED_HEADERS:
            continue
        if not (HTTP_TOKEN.fullmatch(name) and _HEADER_VALUE.fullmatch(value)):
            raise MalformedHttpRequestError
        if lowered == "host":
            hosts.append(f"{name}: {value}")
        else:
            lines.append(f"{name}: {value}")
        if lowered == "connection" and "close" in value.lower():
            keep_alive = False
    target = url.target
    # An https:// request goes through a tunnel, so the proxy does not see it.
    if proxy and url.origin.scheme == "http":
        target = url.absolute_target
        lines[:0] = [f"{name}: {value}" for name, value in proxy.headers if name.lower() not in names]
    if len(hosts) > 1 or not (HTTP_TOKEN.fullmatch(method) and _TARGET.fullmatch(url.absolute_target)):
        raise MalformedHttpRequestError
    lines += _build_client_headers(method, body, user_agent, names)
    host = hosts[0] if hosts else f"Host: {url.host_header}"
    return Request(method, _encode_head(method, target, [host, *lines]), body, keep_alive)


def _build_client_headers(method: str, body: bytes, user_agent: str, names: set[str]) -> list[str]:
    """Return the header lines that the client adds. ``names`` holds the lowercase names of the caller's headers."""
    lines = []
    if "user-agent" not in names:
        lines.append(f"User-Agent: {user_agent}")
    if "accept-encoding" not in names:
        lines.append("Accept-Encoding: identity")
    # A GET or DELETE request without a body has no Content-Length header, unless the caller set one.
    if body or method in {"POST", "PUT", "PATCH"} or "content-length" in names:
        lines.append(f"Content-Length: {len(body)}")
    return lines


def encode_tunnel_request(origin: Origin, proxy: Proxy) -> Request:
    """Encode the CONNECT request that asks a proxy for a tunnel to ``origin``."""
    target = f"{_format_host(origin.host)}:{origin.port}"
    lines = [f"Host: {target}", "Accept: */*", *(f"{name}: {value}" for name, value in proxy.headers)]
    return Request("CONNECT", _encode_head("CONNECT", target, lines), b"")


def _encode_head(method: str, target: str, header_lines: list[str]) -> bytes:
    return "\r\n".join([f"{method} {target} HTTP/1.1", *header_lines, "\r\n"]).encode("latin-1", "replace")
