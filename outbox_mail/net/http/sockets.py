"""The bytes of HTTP connections, under the deadline of the send that uses them: no server can stretch it."""

from __future__ import annotations

import socket
import ssl
from collections.abc import Iterable
from contextvars import ContextVar
from functools import partial
from typing import Any, Final

import httpcore

from outbox_mail.errors import ErrorClass, ProviderError, Reach
from outbox_mail.net.tcp import Choose, DialError, TimedSocket, dial, reason_of
from outbox_mail.outbox.deliver.provider import Deadline

_CHUNK_BYTES: Final = 262144

deadline_of_send: Final[ContextVar[Deadline]] = ContextVar("deadline_of_send")
"""Set by the client around each exchange. httpcore hands down a timeout for each operation only, and each would begin
anew with every byte that drips in."""


class Sockets(httpcore.NetworkBackend):
    """Connects for httpcore."""

    def __init__(self, connect_seconds: float, choose: Choose) -> None:
        self._connect_seconds, self._choose = connect_seconds, choose

    def connect_tcp(
        self,
        host: str,
        port: int,
        timeout: float | None = None,  # noqa: ARG002 - the send's deadline counts
        local_address: str | None = None,  # noqa: ARG002 - httpcore's signature
        socket_options: Iterable[Any] | None = None,  # noqa: ARG002 - httpcore's signature
    ) -> httpcore.NetworkStream:
        """Connect. Raises ``ProviderError``: unavailable, or operator where the name does not exist."""
        seconds = min(deadline_of_send.get().remaining_seconds(), self._connect_seconds)
        try:
            return Stream(dial(host, port, Deadline.after(seconds), self._choose))
        except DialError as error:
            raise ProviderError(
                "http_host_unknown" if error.host_unknown else "http_connect_failed",
                str(error),
                error_class=ErrorClass.OPERATOR if error.host_unknown else ErrorClass.UNAVAILABLE,
                reach=Reach.ALL,
            ) from None


class Stream(httpcore.NetworkStream):
    """One connection."""

    def __init__(self, connected: socket.socket) -> None:
        self._socket = TimedSocket(connected)
        self._head = b""
        """A request's headers, which go with the first bytes of its body: that is one system call, and one packet."""

    def read(self, max_bytes: int, timeout: float | None = None) -> bytes:  # noqa: ARG002 - as above
        """Some bytes; none at the end."""
        try:
            return self._socket.receive(max_bytes, partial(_left, httpcore.ReadTimeout))
        except OSError as error:
            raise httpcore.ReadError(reason_of(error)) from None

    def write(self, buffer: bytes, timeout: float | None = None) -> None:  # noqa: ARG002 - as above
        """Hand all of ``buffer`` to the kernel; an error means that some of its end was not handed over."""
        if not self._head and buffer.startswith(b"POST "):
            # httpcore writes the body next, be it empty.
            self._head = buffer
            return
        head, self._head = self._head, b""
        self._write(head + buffer[:_CHUNK_BYTES])
        self._write(memoryview(buffer)[_CHUNK_BYTES:])

    def _write(self, piece: bytes | memoryview) -> None:
        try:
            self._socket.send(piece, partial(_left, httpcore.WriteTimeout))
        except OSError as error:
            raise httpcore.WriteError(reason_of(error)) from None

    def close(self) -> None:
        """Close the socket without a word. Safe to call twice, and in a forked child."""
        self._socket.close()

    def start_tls(
        self,
        ssl_context: ssl.SSLContext,
        server_hostname: str | None = None,
        timeout: float | None = None,  # noqa: ARG002 - as above
    ) -> httpcore.NetworkStream:
        """Shake hands. Raises ``ProviderError``: operator for a certificate or protocol that doesn't fit."""
        try:
            self._socket.start_tls(ssl_context, server_hostname, _left(httpcore.ConnectTimeout))
        except TimeoutError:
            self.close()
            raise httpcore.ConnectTimeout from None
        except (ssl.SSLEOFError, ssl.SSLZeroReturnError) as error:
            self.close()
            raise httpcore.ConnectError(reason_of(error)) from None
        except ssl.SSLCertVerificationError as error:
            self.close()
            raise ProviderError(
                "http_tls_certificate",
                f"the certificate of {server_hostname} was not accepted: {error.verify_message}. Mend the clock or the "
                "authorities of this machine, or give the authority's certificate as ca_file",
                error_class=ErrorClass.OPERATOR,
                reach=Reach.ALL,
            ) from None
        except ssl.SSLError as error:
            self.close()
            raise ProviderError(
                "http_tls_failed",
                f"{server_hostname} and this client found no common TLS ({reason_of(error)})",
                error_class=ErrorClass.OPERATOR,
                reach=Reach.ALL,
            ) from None
        except OSError as error:
            self.close()
            raise httpcore.ConnectError(reason_of(error)) from None
        return self

    def get_extra_info(self, info: str) -> Any:
        """``is_readable``: whether an idle connection has something to read, which means that it is over."""
        if info == "is_readable":
            return not self._socket.is_quiet()
        if info == "ssl_object":
            return self._socket.socket if isinstance(self._socket.socket, ssl.SSLSocket) else None
        return None


def _left(timed_out: type[Exception]) -> float:
    left = deadline_of_send.get().remaining_seconds()
    if left <= 0:
        raise timed_out
    return left
