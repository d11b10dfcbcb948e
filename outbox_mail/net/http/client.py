"""An HTTP client with a total deadline per request and keep-alive connections shared between threads."""

from __future__ import annotations

import os
import time
import zlib
from collections import deque
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from importlib.metadata import PackageNotFoundError, version
from typing import Any, Final
from urllib.parse import unquote, urlsplit

import httpcore

from outbox_mail.errors import ConfigurationError, ErrorClass, FailureScope, ProviderError
from outbox_mail.net.http.options import HttpOptions
from outbox_mail.net.http.response import HttpResponse
from outbox_mail.net.http.sockets import DeadlineBackend, current_deadline
from outbox_mail.net.tcp import AddressFilter, allow_all_addresses
from outbox_mail.outbox.deliver.pre_send_errors import report_pre_send_error, translate_pre_send_errors
from outbox_mail.outbox.deliver.provider import Deadline
from outbox_mail.text import make_printable

MAX_RESPONSE_BYTES: Final = 262_144
_ERRORS: Final = (httpcore.TimeoutException, httpcore.NetworkError, httpcore.ProtocolError, httpcore.ProxyError)
_MANAGED_HEADERS: Final = frozenset({"accept-encoding", "content-length", "transfer-encoding"})
"""The request headers that the client always sets itself."""
_GZIP_WINDOW_BITS: Final = 16 + zlib.MAX_WBITS


def get_user_agent() -> str:
    """Return the User-Agent value, ``outbox-mail/<version>``."""
    try:
        return f"outbox-mail/{version('outbox-mail')}"
    except PackageNotFoundError:
        return "outbox-mail"


@dataclass(frozen=True, slots=True)
class _Request:
    """An encoded request and the size limit of its response."""

    method: str
    url: str
    fields: list[tuple[bytes, bytes]]
    body: bytes | None
    max_response_bytes: int


class HttpClient:
    """An HTTP/1.1 client that sends requests to a single API.

    Idle connections are shared between threads, but never between processes. The client follows no redirects, uses
    only the configured proxy, and by default reads at most 256 KiB of a response.
    """

    def __init__(self, options: HttpOptions, choose: AddressFilter = allow_all_addresses) -> None:
        """Create the client without connecting. Raises ``ConfigurationError`` if the options are unusable.

        The ``choose`` callback receives the IP addresses of a host and returns the addresses that the client may
        connect to. It raises ``ProviderError`` if no address is allowed.
        """
        if options.proxy and urlsplit(options.proxy).scheme == urlsplit(options.api).scheme == "https":
            raise ConfigurationError(
                "proxy: an https:// proxy is not supported for an https:// URL. Use http://host:port; requests are "
                "still encrypted from end to end"
            )
        self._choose = choose
        self._options = options
        secure = options.ca_file or options.client_cert or options.api.startswith("https:")
        self._ssl_context = options.create_ssl_context() if secure else None
        self._user_agent = get_user_agent()
        self._pid = os.getpid()
        # Used only as a connection factory, because httpcore scans its whole pool under a lock on every request.
        self._pool = self._create_pool()
        # Pairs of (idle since, connection).
        self._idle: deque[tuple[float, httpcore.ConnectionInterface]] = deque()

    def post(self, url: str, headers: Mapping[str, str], body: bytes, deadline: Deadline) -> HttpResponse:
        """Send a POST request and return the response. See ``request()`` for the errors that it raises."""
        return self.request("POST", url, headers, body, deadline)

    def request(
        self,
        method: str,
        url: str,
        headers: Mapping[str, str] | Iterable[tuple[str, str]],
        body: bytes,
        deadline: Deadline,
        *,
        max_response_bytes: int = MAX_RESPONSE_BYTES,
    ) -> HttpResponse:
        """Send a request and return the response, timing out at ``deadline``.

        A response body that is incomplete or longer than ``max_response_bytes`` is returned with ``whole=False``.

        If a reused connection fails before the request is fully sent, the request is retried once. Other failures
        raise ``ProviderError`` with one of these error classes:

        - UNAVAILABLE if none of the body was sent.
        - TRANSIENT if part of the body was sent.
        - UNKNOWN if the whole body was sent but no response arrived.
        - OPERATOR if the host name does not exist, TLS cannot be negotiated or the proxy denies access.
        """
        deadline.check_remaining("before the request was made")
        self._reset_after_fork()
        with translate_pre_send_errors():
            # A GET or DELETE request without a body has no Content-Length header.
            content = body if body or method in {"POST", "PUT", "PATCH"} else None
            request = _Request(method, url, self._encode_headers(headers), content, max_response_bytes)
        may_retry = True
        token = current_deadline.set(deadline.get_transmission_deadline())
        try:
            while True:
                progress = _RequestProgress(deadline)
                try:
                    return self._send_on_pooled_connection(request, progress)
                except _ERRORS as error:
                    # Retry any failure except a timeout, including an EOF in place of the response.
                    if (
                        may_retry
                        and progress.reused
                        and not progress.sent
                        and not isinstance(error, httpcore.TimeoutException)
                    ):
                        may_retry = False
                        continue
                    failure = self._build_error(error, progress)
                    failure.is_connection_failure = not progress.connected and failure.reach is FailureScope.ALL
                    raise failure from None
                except ProviderError as error:
                    # The network backend raises these only for connecting and for TLS.
                    error.is_connection_failure = True
                    raise
                except Exception as error:
                    if progress.sent:
                        raise
                    raise report_pre_send_error(error, connecting=not progress.begun) from None
        finally:
            current_deadline.reset(token)

    def close(self) -> None:
        """Close all connections that are not in use."""
        self._reset_after_fork()
        # Connections in use are closed when their last reference is dropped.
        idle, self._idle = self._idle, deque()
        with suppress(IndexError):
            while True:
                idle.pop()[1].close()

    def _encode_headers(self, headers: Mapping[str, str] | Iterable[tuple[str, str]]) -> list[tuple[bytes, bytes]]:
        pairs = headers.items() if isinstance(headers, Mapping) else headers
        fields = [
            (name.encode(), value.encode("latin-1", "replace"))
            for name, value in pairs
            if name.lower() not in _MANAGED_HEADERS
        ]
        if all(name.lower() != b"user-agent" for name, _ in fields):
            fields.append((b"User-Agent", self._user_agent.encode()))
        return [*fields, (b"Accept-Encoding", b"identity")]

    def _send_on_pooled_connection(self, request: _Request, progress: _RequestProgress) -> HttpResponse:
        idle, target = self._idle, _parse_url(request.url)
        connection = _pop_idle_connection(idle, target.origin) or self._pool.create_connection(target.origin)
        try:
            return _send_request(connection, target, request, progress)
        finally:
            now = time.monotonic()
            if connection.is_available():
                idle.append((now, connection))
            else:
                connection.close()
            # The pool is LIFO, so connections left over from a burst collect at the front.
            with suppress(IndexError):  # another thread emptied the queue
                while idle[0][0] < now - self._options.keep_seconds:
                    idle.popleft()[1].close()

    def _build_error(self, error: Exception, progress: _RequestProgress) -> ProviderError:
        reason = _describe_error(error)
        target = self._options.api.partition("://")[2]
        if isinstance(error, httpcore.ProxyError):
            # httpcore's message begins with the status of the response to CONNECT.
            busy = str(error).startswith(("408", "429", "5"))
            return ProviderError(
                "http_proxy_refused",
                f"the proxy did not connect to {target} ({make_printable(str(error))})."
                + ("" if busy else " Check the proxy's user name, password and access rules"),
                error_class=ErrorClass.UNAVAILABLE if busy else ErrorClass.OPERATOR,
                reach=FailureScope.ALL,
            )
        if isinstance(error, httpcore.LocalProtocolError) and not progress.sent:
            # The exception text is omitted because it quotes the header value.
            return ProviderError(
                "http_request_invalid",
                f"the request to {target} was not sent, because its method, URL or a header has an invalid character",
                error_class=ErrorClass.TRANSIENT,
                reach=FailureScope.ONE,
            )
        if progress.sent:
            return ProviderError(
                "outcome_unknown",
                f"{target} may have accepted the request, because all data was sent before this error: {reason}",
                error_class=ErrorClass.UNKNOWN,
            )
        return ProviderError(
            "timeout" if isinstance(error, httpcore.TimeoutException) else "http_connection_lost",
            f"{target}: {reason}",
            # A server may disconnect because of the body. If none was sent, the message is not the cause.
            error_class=ErrorClass.TRANSIENT if progress.begun else ErrorClass.UNAVAILABLE,
        )

    def _create_pool(self) -> httpcore.ConnectionPool:
        options = self._options
        return httpcore.ConnectionPool(
            ssl_context=self._ssl_context,
            proxy=_parse_proxy(options.proxy) if options.proxy else None,
            keepalive_expiry=options.keep_seconds,
            network_backend=DeadlineBackend(options.connect_seconds, self._choose),
        )

    def _reset_after_fork(self) -> None:
        pid = os.getpid()
        if pid != self._pid:
            # Drop inherited connections without close(), because parent threads may hold their locks.
            self._pid, self._idle = pid, deque()


@lru_cache(maxsize=64)
def _parse_url(url: str) -> httpcore.URL:
    return httpcore.URL(url)


def _send_request(
    connection: httpcore.ConnectionInterface, url: httpcore.URL, request: _Request, progress: _RequestProgress
) -> HttpResponse:
    limit_bytes, trace = request.max_response_bytes, {"trace": progress.record_trace_event}
    with connection.stream(
        request.method, url, headers=request.fields, content=request.body, extensions=trace
    ) as response:
        pairs = tuple((name.decode("latin-1").lower(), value.decode("latin-1")) for name, value in response.headers)
        received = bytearray()
        complete = True
        try:
            for chunk in response.iter_stream():
                received += chunk
                if len(received) > limit_bytes:
                    complete = False
                    break
        except _ERRORS:
            # The status has arrived, which matters more than the body.
            complete = False
    headers, body = dict(pairs), bytes(received[:limit_bytes])
    # Some servers compress the body even though the request asks them not to.
    if body and headers.get("content-encoding", "").lower() in {"gzip", "x-gzip"}:
        body, decoded = _decompress_gzip(body, limit_bytes)
        complete = complete and decoded
        pairs = tuple(pair for pair in pairs if pair[0] not in {"content-encoding", "content-length"})
        headers = dict(pairs)
    return HttpResponse(response.status, headers, body, complete, header_pairs=pairs)


def _decompress_gzip(data: bytes, limit_bytes: int) -> tuple[bytes, bool]:
    """Return at most ``limit_bytes`` of the decompressed data, and whether that is all of it."""
    decoder = zlib.decompressobj(_GZIP_WINDOW_BITS)
    try:
        body = decoder.decompress(data, limit_bytes + 1)
    except zlib.error:
        return b"", False
    return body[:limit_bytes], decoder.eof and not decoder.unused_data and len(body) <= limit_bytes


def _pop_idle_connection(
    idle: deque[tuple[float, httpcore.ConnectionInterface]], origin: httpcore.Origin
) -> httpcore.ConnectionInterface | None:
    """Remove and return the most recently used idle connection, or return None if no usable connection is idle."""
    with suppress(IndexError):
        while True:
            _, connection = idle.pop()
            if connection.can_handle_request(origin) and not connection.has_expired():
                return connection
            connection.close()
    return None


def _parse_proxy(url: str) -> httpcore.Proxy:
    parts = urlsplit(url)
    user = (unquote(parts.username), unquote(parts.password or "")) if parts.username else None
    return httpcore.Proxy(f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}", auth=user)


class _RequestProgress:
    """Tracks how much of an HTTP request has been sent, using httpcore's trace events."""

    def __init__(self, deadline: Deadline) -> None:
        self._deadline = deadline
        self.connected = False
        """Whether the connection was established, so that the request could have caused a failure."""
        self.begun = False
        """Whether part of the body may have been written."""
        self.sent = False
        """Whether the whole body was written."""
        self.reused = True
        """Whether the request used a keep-alive connection."""
        self._tunnel = False

    def record_trace_event(self, event: str, info: dict[str, Any]) -> None:
        """Record an event from httpcore's ``trace`` extension."""
        if event == "connection.connect_tcp.started":
            self.reused = False
        elif event == "http11.send_request_headers.started":
            self.connected = info["request"].method != b"CONNECT"
        elif event == "http11.send_request_body.started":
            self._tunnel = info["request"].method == b"CONNECT"
            self.begun = not self._tunnel
        elif event == "http11.send_request_body.complete" and not self._tunnel:
            self.sent = True
            current_deadline.set(self._deadline)


def _describe_error(error: Exception) -> str:
    if isinstance(error, httpcore.TimeoutException):
        return "no response before the deadline"
    if isinstance(error, httpcore.RemoteProtocolError) and str(error).startswith("Server disconnected"):
        return "the connection was closed without an HTTP response"
    if isinstance(error, httpcore.ProtocolError):
        return f"the response is not valid HTTP ({make_printable(str(error))})"
    return f"the connection was lost ({make_printable(str(error)) or type(error).__name__})"
