"""HTTP under a total deadline, with kept connections that all threads share."""

from __future__ import annotations

import os
import time
from collections import deque
from collections.abc import Iterable, Mapping
from contextlib import suppress
from importlib.metadata import PackageNotFoundError, version
from typing import Any, Final
from urllib.parse import unquote, urlsplit

import httpcore

from outbox_mail.errors import ErrorClass, ProviderError
from outbox_mail.net.http.options import HttpOptions
from outbox_mail.net.http.response import Answer
from outbox_mail.net.http.sockets import Sockets, deadline_of_send
from outbox_mail.net.tcp import Choose, any_of
from outbox_mail.outbox.deliver.pre_send_errors import guard_unsent, report_unsent
from outbox_mail.outbox.deliver.provider import Deadline
from outbox_mail.text import printable

MAX_ANSWER_BYTES: Final = 262_144
_ERRORS: Final = (httpcore.TimeoutException, httpcore.NetworkError, httpcore.ProtocolError, httpcore.ProxyError)


def user_agent() -> str:
    """``outbox-mail/<version>``."""
    try:
        return f"outbox-mail/{version('outbox-mail')}"
    except PackageNotFoundError:
        return "outbox-mail"


class HttpClient:
    """Posts to one API over HTTP/1.1.

    Connections that are not in use wait for the next send of any thread, and are used by the process that opened them
    only. No redirect is followed, no proxy but the options' is used, and an answer is read up to 256 KiB.
    """

    def __init__(self, options: HttpOptions, choose: Choose = any_of) -> None:
        """Opens nothing yet. Raises ``ConfigurationError`` when ``ca_file`` can't be read.

        ``choose`` says which of a host's addresses may be connected to, and raises ``ProviderError`` when none may.
        """
        self._choose = choose
        self._options = options
        secure = options.ca_file is not None or options.api.startswith("https:")
        self._ssl_context = options.ssl_context() if secure else None
        self._user_agent = user_agent()
        self._pid = os.getpid()
        # It makes connections and keeps none: httpcore looks through all of a pool's, under one lock, for each request.
        self._pool = self._new_pool()
        # With each, since when it is idle.
        self._idle: deque[tuple[float, httpcore.ConnectionInterface]] = deque()

    def post(self, url: str, headers: Mapping[str, str], body: bytes, deadline: Deadline) -> Answer:
        """Post ``body`` and return what was answered before ``deadline``, whatever the server does.

        Raises ``ProviderError``: unavailable when the server saw nothing of the body (``http_connect_failed``,
        ``http_connection_lost``, ``timeout``), transient when it broke off within the body, unknown when all was handed
        over and no status came back (``outcome_unknown``), operator when the host does not exist or TLS fails. A kept
        connection that breaks before the request was handed over is replaced, once.
        """
        deadline.require("before the request was made")
        self._forget_parent()
        with guard_unsent():
            fields = [
                *((name.encode(), value.encode("latin-1", "replace")) for name, value in headers.items()),
                (b"User-Agent", self._user_agent.encode()),
                # Nothing to unpack: a small answer may not become a large one.
                (b"Accept-Encoding", b"identity"),
            ]
        again = True
        token = deadline_of_send.set(deadline)
        try:
            while True:
                trip = _Trip()
                try:
                    return self._exchange(url, fields, body, trip)
                except _ERRORS as error:
                    # An early end, read where an answer should be, is no timeout either.
                    if again and trip.reused and not trip.sent and not isinstance(error, httpcore.TimeoutException):
                        again = False
                        continue
                    raise self._error(error, trip) from None
                except Exception as error:
                    if trip.sent or isinstance(error, ProviderError):
                        raise
                    raise report_unsent(error, connecting=not trip.begun) from None
        finally:
            deadline_of_send.reset(token)

    def close(self) -> None:
        """Close all connections that are not in use."""
        self._forget_parent()
        # What sends under way use goes with their last reference.
        idle, self._idle = self._idle, deque()
        with suppress(IndexError):
            while True:
                idle.pop()[1].close()

    def _exchange(self, url: str, fields: Iterable[tuple[bytes, bytes]], body: bytes, trip: _Trip) -> Answer:
        idle, where = self._idle, httpcore.URL(url)
        connection = _kept(idle, where.origin) or self._pool.create_connection(where.origin)
        try:
            return self._exchange_by(connection, where, fields, body, trip)
        finally:
            now = time.monotonic()
            if connection.is_available():
                idle.append((now, connection))
            else:
                connection.close()
            # The last one given back is taken first, so those at the other end are the ones that a burst needed.
            with suppress(IndexError):  # another thread was quicker
                while idle[0][0] < now - self._options.keep_seconds:
                    idle.popleft()[1].close()

    def _exchange_by(
        self,
        connection: httpcore.ConnectionInterface,
        url: httpcore.URL,
        fields: Iterable[tuple[bytes, bytes]],
        body: bytes,
        trip: _Trip,
    ) -> Answer:
        with connection.stream(
            "POST", url, headers=list(fields), content=body, extensions={"trace": trip.note}
        ) as response:
            headers = {name.decode("latin-1").lower(): value.decode("latin-1") for name, value in response.headers}
            received = bytearray()
            whole = True
            try:
                for piece in response.iter_stream():
                    received += piece
                    if len(received) > MAX_ANSWER_BYTES:
                        whole = False
                        break
            except _ERRORS:
                # The status is there, and that is what matters most.
                whole = False
        return Answer(response.status, headers, bytes(received[:MAX_ANSWER_BYTES]), whole)

    def _error(self, error: Exception, trip: _Trip) -> ProviderError:
        what = _described(error)
        where = self._options.api.partition("://")[2]
        if trip.sent:
            return ProviderError(
                "outcome_unknown",
                f"{where} may have taken it: {what} after all of it was sent",
                error_class=ErrorClass.UNKNOWN,
            )
        return ProviderError(
            "timeout" if isinstance(error, httpcore.TimeoutException) else "http_connection_lost",
            f"{where}: {what}",
            # A server may part from what it does not like. Before it saw any of it, no message is at fault.
            error_class=ErrorClass.TRANSIENT if trip.begun else ErrorClass.UNAVAILABLE,
        )

    def _new_pool(self) -> httpcore.ConnectionPool:
        options = self._options
        return httpcore.ConnectionPool(
            ssl_context=self._ssl_context,
            proxy=_proxy(options.proxy) if options.proxy else None,
            keepalive_expiry=options.keep_seconds,
            network_backend=Sockets(options.connect_seconds, self._choose),
        )

    def _forget_parent(self) -> None:
        pid = os.getpid()
        if pid != self._pid:
            # Not closed: it holds locks of threads that are not here. The sockets go with it.
            self._pid, self._idle = pid, deque()


def _kept(
    idle: deque[tuple[float, httpcore.ConnectionInterface]], origin: httpcore.Origin
) -> httpcore.ConnectionInterface | None:
    """The connection that was used last, if it still stands."""
    with suppress(IndexError):
        while True:
            _, connection = idle.pop()
            if connection.can_handle_request(origin) and not connection.has_expired():
                return connection
            connection.close()
    return None


def _proxy(url: str) -> httpcore.Proxy:
    parts = urlsplit(url)
    user = (unquote(parts.username), unquote(parts.password or "")) if parts.username else None
    return httpcore.Proxy(f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}", auth=user)


class _Trip:
    """How far one request came, as httpcore tells."""

    def __init__(self) -> None:
        self.begun = False
        """Some of its body may have been handed to the kernel."""
        self.sent = False
        """All of it was."""
        self.reused = True
        """It went by a kept connection."""
        self._tunnel = False

    def note(self, event: str, info: dict[str, Any]) -> None:
        """One event of httpcore's ``trace`` extension."""
        if event == "connection.connect_tcp.started":
            self.reused = False
        elif event == "http11.send_request_body.started":
            self._tunnel = info["request"].method == b"CONNECT"
            self.begun = not self._tunnel
        elif event == "http11.send_request_body.complete" and not self._tunnel:
            self.sent = True


def _described(error: Exception) -> str:
    if isinstance(error, httpcore.TimeoutException):
        return "there was no answer before the deadline"
    if isinstance(error, httpcore.ProtocolError):
        return f"the answer is no HTTP ({printable(str(error))})"
    return f"the connection broke ({printable(str(error)) or type(error).__name__})"
