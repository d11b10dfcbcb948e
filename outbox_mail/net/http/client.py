"""An HTTP client with a total deadline per request and keep-alive connections shared between threads.

httpx2 and urllib3 have only a timeout for each operation. The client uses HTTP/1.1, because losing one HTTP/2
connection would leave the outcomes of many requests unknown.
"""

import os
import ssl
import time
from collections import deque
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cache
from importlib.metadata import PackageNotFoundError, version
from typing import Final
from urllib.parse import urlsplit

from outbox_mail.errors import ConfigurationError, ErrorClass, FailureScope, ProviderError
from outbox_mail.net.http.compression import CODINGS, decompress_body
from outbox_mail.net.http.options import HttpOptions
from outbox_mail.net.http.parser import IncomingResponse, InvalidResponseError, NoResponseError, read_response_head
from outbox_mail.net.http.request import (
    MalformedHttpRequestError,
    Origin,
    Proxy,
    Request,
    encode_request,
    encode_tunnel_request,
    parse_proxy,
    parse_url,
)
from outbox_mail.net.http.response import HttpResponse
from outbox_mail.net.http.sockets import DeadlineStream
from outbox_mail.net.tcp import AddressFilter, allow_all_addresses, describe_os_error
from outbox_mail.outbox.deliver.pre_send_errors import report_pre_send_error
from outbox_mail.outbox.deliver.provider import Deadline
from outbox_mail.text import make_printable

MAX_RESPONSE_BYTES: Final = 262_144


# Reading the package metadata takes milliseconds, and each account has its own client.
@cache
def get_user_agent() -> str:
    """Return the User-Agent value, ``outbox-mail/<version>``."""
    try:
        return f"outbox-mail/{version('outbox-mail')}"
    except PackageNotFoundError:
        return "outbox-mail"


@dataclass(slots=True)
class _RequestProgress:
    """The stage that a request has reached, which determines how a failure is classified."""

    reused: bool = False
    """Whether the request used a keep-alive connection."""
    connected: bool = False
    """Whether the connection was established, so that the request could have caused a failure."""
    begun: bool = False
    """Whether part of the body may have been written."""
    sent: bool = False
    """Whether the whole request was written."""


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
        self._ssl_context = (options.shared_ssl_context or options.create_ssl_context()) if secure else None
        self._context_of_copies: ssl.SSLContext | None = None
        self._user_agent = get_user_agent()
        self._proxy = parse_proxy(options.proxy) if options.proxy else None
        self._target = options.api.partition("://")[2]
        """The name of the server in error messages."""
        self._pid = os.getpid()
        # Triples of (idle since, origin, connection).
        self._idle: deque[tuple[float, Origin, DeadlineStream]] = deque()

    def copy_for_origin(self, api: str, choose: AddressFilter) -> HttpClient:
        """Return a client for another origin. It has the same proxy and trusted CAs, but no client certificate."""
        options = replace(self._options, api=api, client_cert=None, client_key=None)
        # Each TLS context loads its own copy of the trust store, so the copies share one.
        self._context_of_copies = self._context_of_copies or options.create_ssl_context()
        options = replace(options, shared_ssl_context=self._context_of_copies)
        # A proxy makes the connection itself, so address filtering is its responsibility.
        return HttpClient(options) if options.proxy else HttpClient(options, choose)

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
        origin, request = self._encode(method, url, headers, body)
        may_retry = True
        while True:
            progress = _RequestProgress()
            try:
                response = self._exchange(origin, request, deadline, max_response_bytes, progress)
                return _build_response(response, max_response_bytes)
            except (OSError, NoResponseError, InvalidResponseError) as error:
                # Retry any failure except a timeout, including an EOF in place of the response.
                if may_retry and progress.reused and not progress.sent and not _is_timeout(error):
                    may_retry = False
                    continue
                failure = self._build_error(error, progress)
                failure.is_connection_failure = not progress.connected and failure.reach is FailureScope.ALL
                raise failure from None
            except ProviderError as error:
                # These are raised only for connecting, for the proxy's tunnel and for TLS.
                error.is_connection_failure = True
                raise
            except Exception as error:
                if progress.sent:
                    raise
                raise report_pre_send_error(error, connecting=not progress.connected) from None

    def close(self) -> None:
        """Close all connections that are not in use."""
        self._reset_after_fork()
        # Connections in use are closed when their last reference is dropped.
        idle, self._idle = self._idle, deque()
        with suppress(IndexError):
            while True:
                idle.pop()[2].close()

    def _encode(
        self, method: str, url: str, headers: Mapping[str, str] | Iterable[tuple[str, str]], body: bytes
    ) -> tuple[Origin, Request]:
        try:
            parsed = parse_url(url)
        except ValueError as error:
            raise report_pre_send_error(error, connecting=True) from None
        try:
            pairs = headers.items() if isinstance(headers, Mapping) else headers
            return parsed.origin, encode_request(method, parsed, pairs, body, self._user_agent, self._proxy)
        except MalformedHttpRequestError:
            raise ProviderError(
                "http_request_invalid",
                f"the request to {self._target} was not sent, because its method, URL or a header has an invalid "
                "character",
                error_class=ErrorClass.TRANSIENT,
                reach=FailureScope.ONE,
            ) from None
        except Exception as error:  # noqa: BLE001 - a plug-in may pass values of any type
            raise report_pre_send_error(error) from None

    def _exchange(
        self, origin: Origin, request: Request, deadline: Deadline, limit_bytes: int, progress: _RequestProgress
    ) -> IncomingResponse:
        """Send the request on an idle or new connection, read the response, and keep the connection if possible."""
        idle, send_by = self._idle, deadline.get_transmission_deadline()
        stream = self._pop_idle_stream(origin)
        progress.reused = stream is not None
        stream = stream or self._connect(origin, send_by)
        reusable = False
        try:
            stream.deadline = send_by
            progress.connected, progress.begun = True, bool(request.body)
            if _send_request(stream, request):
                progress.sent, stream.deadline = True, deadline
            response = read_response_head(stream.receive)
            if request.method == "HEAD":
                response.skip_body()
            else:
                # The status has arrived, which matters more than the body.
                with suppress(OSError):
                    response.read_body(stream.receive, limit_bytes)
            reusable = progress.sent and request.keep_alive and response.is_complete and response.keep_alive
            return response
        finally:
            now = time.monotonic()
            if reusable:
                idle.append((now, origin, stream))
            else:
                stream.close()
            # The pool is LIFO, so connections left over from a burst collect at the front.
            with suppress(IndexError):  # another thread emptied the queue
                while idle[0][0] < now - self._options.keep_seconds:
                    idle.popleft()[2].close()

    def _pop_idle_stream(self, origin: Origin) -> DeadlineStream | None:
        """Remove and return the most recently used idle connection, or return None if no usable connection is idle."""
        while True:
            try:
                idle_since, idle_origin, stream = self._idle.pop()
            except IndexError:
                return None
            is_fresh = time.monotonic() <= idle_since + self._options.keep_seconds
            if idle_origin == origin and is_fresh and stream.is_open_and_idle():
                return stream
            stream.close()

    def _connect(self, origin: Origin, deadline: Deadline) -> DeadlineStream:
        proxy = self._proxy
        try:
            stream = DeadlineStream(
                proxy.origin if proxy else origin, deadline, self._options.connect_seconds, self._choose
            )
        except OSError as error:
            # This is a local failure, such as running out of file descriptors.
            raise report_pre_send_error(error, connecting=True) from None
        try:
            if proxy and proxy.origin.scheme == "https":
                # ca_file and client_cert are meant for the API, not for the proxy.
                stream.start_tls(ssl.create_default_context(), proxy.origin.host)
            if origin.scheme == "https":
                if proxy:
                    self._open_tunnel(stream, origin, proxy)
                stream.start_tls(self._ssl_context or ssl.create_default_context(), origin.host)
        except BaseException:
            stream.close()
            raise
        return stream

    def _open_tunnel(self, stream: DeadlineStream, origin: Origin, proxy: Proxy) -> None:
        _send_request(stream, encode_tunnel_request(origin, proxy))
        response = read_response_head(stream.receive)
        response.skip_body()
        if not response.has_all_headers:
            raise NoResponseError
        if response.status >= 300:
            busy = response.status in {408, 429} or response.status // 100 == 5
            raise ProviderError(
                "http_proxy_refused",
                f"the proxy did not connect to {self._target} ({response.status_text})."
                + ("" if busy else " Check the proxy's user name, password and access rules"),
                error_class=ErrorClass.UNAVAILABLE if busy else ErrorClass.OPERATOR,
                reach=FailureScope.ALL,
            )

    def _build_error(self, error: Exception, progress: _RequestProgress) -> ProviderError:
        reason = _describe_error(error)
        if progress.sent:
            return ProviderError(
                "outcome_unknown",
                f"{self._target} may have accepted the request, because all data was sent before this error: {reason}",
                error_class=ErrorClass.UNKNOWN,
            )
        return ProviderError(
            "timeout" if _is_timeout(error) else "http_connection_lost",
            f"{self._target}: {reason}",
            # A server may disconnect because of the body. If none was sent, the message is not the cause.
            error_class=ErrorClass.TRANSIENT if progress.begun else ErrorClass.UNAVAILABLE,
        )

    def _reset_after_fork(self) -> None:
        pid = os.getpid()
        if pid != self._pid:
            # The inherited connections belong to the parent process.
            self._pid, self._idle = pid, deque()


def _send_request(stream: DeadlineStream, request: Request) -> bool:
    """Write the request, and return False if the connection was lost first.

    The caller should still read, because a server may respond with an error, such as 413, and then disconnect.
    """
    try:
        stream.send(request)
    except OSError as error:
        if _is_timeout(error):
            raise
        return False
    return True


def _build_response(response: IncomingResponse, limit_bytes: int) -> HttpResponse:
    pairs = tuple(response.header_pairs)
    headers, body = dict(pairs), bytes(response.body[:limit_bytes])
    complete = response.is_complete and len(response.body) <= limit_bytes
    # Some servers compress the body even if the request asks them not to.
    if body and "content-encoding" in headers:
        labels = ",".join(value for name, value in pairs if name == "content-encoding").lower().split(",")
        if codings := [label.strip() for label in labels if label.strip() in CODINGS]:
            body, decoded = decompress_body(body, codings, limit_bytes)
            complete = complete and decoded
            pairs = tuple(pair for pair in pairs if pair[0] not in {"content-encoding", "content-length"})
            headers = dict(pairs)
    return HttpResponse(response.status, headers, body, complete, header_pairs=pairs, head=response.head)


def _is_timeout(error: Exception) -> bool:
    """Return whether the deadline passed. A ``TimeoutError`` with an errno is a lost connection instead."""
    return isinstance(error, TimeoutError) and error.errno is None


def _describe_error(error: Exception) -> str:
    if _is_timeout(error):
        return "no response before the deadline"
    if isinstance(error, OSError):
        return f"the connection was lost ({make_printable(describe_os_error(error))})"
    if isinstance(error, NoResponseError):
        return "the connection was closed without an HTTP response"
    return f"the response is not valid HTTP ({error})"
