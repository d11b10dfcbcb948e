"""Connection pooling for RabbitMQ and Redis destinations, with socket operations that time out at the send deadline."""

import re
import socket
import ssl
import sys
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import Final, Protocol
from urllib.parse import unquote, urlsplit

from outbox_mail.config.toml_table import TomlKeys
from outbox_mail.errors import ConfigurationError, ErrorClass, FailureScope, ProviderError
from outbox_mail.events.event import OutgoingEvent
from outbox_mail.net.tcp import TcpConnectError, describe_os_error, open_tcp_connection
from outbox_mail.outbox.deliver.pre_send_errors import translate_pre_send_errors
from outbox_mail.outbox.deliver.provider import Deadline

CONNECT_SECONDS: Final = 15.0
"""The longest time to wait for a connection to a broker."""

_TRACEPARENT: Final = re.compile("[0-9a-f]{2}-[0-9a-f]{32}-[0-9a-f]{16}-[0-9a-f]{2}")
_TLS_SCHEMES: Final = frozenset({"amqps", "kafkas", "rediss"})
_DISCONNECT_SECONDS: Final = 1.0
_CHUNK_BYTES: Final = 65_536
if sys.platform == "darwin":
    _IDLE_OPTION = socket.TCP_KEEPALIVE
else:
    _IDLE_OPTION = socket.TCP_KEEPIDLE
_KEEP_ALIVE: Final = (
    (socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1),
    (socket.IPPROTO_TCP, _IDLE_OPTION, 30),
    (socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 10),
    (socket.IPPROTO_TCP, socket.TCP_KEEPCNT, 3),
)


@dataclass(frozen=True, slots=True)
class BrokerAddress:
    """A broker's address and credentials."""

    host: str
    port: int
    path: str
    """The URL path, percent-decoded and without the leading slash."""
    user: str | None = None
    password: str | None = field(default=None, repr=False)
    tls: ssl.SSLContext | None = field(default=None, repr=False)

    @classmethod
    def from_toml_keys(cls, keys: TomlKeys, *, port: int, tls_port: int) -> BrokerAddress:
        """Build an address from the keys ``url``, ``password`` and ``ca_file``.

        Raises ``ConfigurationError`` naming the invalid key. The message never includes a secret.
        """
        url = keys.text("url")
        passwords, ca_file = keys.secrets("password"), keys.text("ca_file", "")
        try:
            parts = urlsplit(url)
            given_port = parts.port
        except ValueError:
            raise ConfigurationError(
                "url: must be a valid URL. Check the host and port, and percent-encode special characters"
            ) from None
        if not parts.hostname or parts.query or "#" in url or re.search(r"[\x00-\x20\x7f]", url):
            raise ConfigurationError(
                f"url: invalid broker URL. Use the form {parts.scheme}://user@host:port/, with no query or fragment"
            )
        secure = parts.scheme in _TLS_SCHEMES
        password = passwords[0] if passwords else unquote(parts.password or "") or None
        return cls(
            host=parts.hostname,
            port=given_port or (tls_port if secure else port),
            path=unquote(parts.path.removeprefix("/")),
            user=unquote(parts.username) if parts.username else None,
            password=password,
            tls=_create_tls_context(ca_file) if secure else None,
        )


def _create_tls_context(ca_file: str) -> ssl.SSLContext:
    try:
        return ssl.create_default_context(cafile=ca_file or None)
    except (OSError, ssl.SSLError) as error:
        raise ConfigurationError(
            f"ca_file: cannot read {ca_file} as a PEM certificate file ({error}). "
            "Check the file's path, permissions and format"
        ) from None


class BrokerSocket:
    """A connected socket whose operations time out at ``deadline``, even if the peer keeps sending data slowly."""

    def __init__(self, address: BrokerAddress, deadline: Deadline) -> None:
        """Connect to the broker. Raises ``ProviderError`` if the DNS lookup, connection or TLS handshake fails."""
        self.deadline = Deadline.after(min(deadline.remaining_seconds(), CONNECT_SECONDS))
        self._timeout: float | None = None
        try:
            self._socket = open_tcp_connection(address.host, address.port, self.deadline)
        except TcpConnectError as error:
            raise make_connect_error(str(error), operator=error.host_unknown) from None
        # TCP keepalive detects a dead peer and stops firewalls from dropping an idle connection.
        for level, option, value in _KEEP_ALIVE:
            self._socket.setsockopt(level, option, value)
        if address.tls:
            self._start_tls(address.tls, address.host)
        self.deadline = deadline

    def recv(self, size: int) -> bytes:
        """Receive up to ``size`` bytes. An empty result means end of stream."""
        self._apply_timeout()
        try:
            # Cap the read size: data from a server that is not a broker may be parsed as a huge frame length.
            return self._socket.recv(min(size, _CHUNK_BYTES))
        except BlockingIOError, ssl.SSLWantReadError:
            raise TimeoutError("no data is available to read from the socket yet") from None

    def sendall(self, data: bytes | memoryview) -> None:
        """Send all of the data, or raise an exception if it could not be sent completely."""
        self._apply_timeout()
        self._socket.sendall(data)

    def settimeout(self, seconds: float | None) -> None:
        """Set the timeout for each socket operation. Pass None to time out at the deadline instead."""
        self._timeout = seconds

    def gettimeout(self) -> float | None:
        """Return the timeout set by ``settimeout()``, or None if the deadline applies."""
        return self._timeout

    def shutdown(self, how: int) -> None:
        """Shut down one or both directions of the socket."""
        self._socket.shutdown(how)

    def close(self) -> None:
        """Close the socket without a protocol-level shutdown. Safe to call more than once."""
        self._socket.close()

    def _start_tls(self, tls: ssl.SSLContext, host: str) -> None:
        plain = self._socket
        try:
            plain.settimeout(self.deadline.check_remaining("before TLS"))
            self._socket = tls.wrap_socket(plain, server_hostname=host)
        except OSError as error:
            plain.close()
            refused = isinstance(error, ssl.SSLError) and not isinstance(error, ssl.SSLEOFError)
            reason = (
                error.verify_message if isinstance(error, ssl.SSLCertVerificationError) else describe_os_error(error)
            )
            raise make_connect_error(f"TLS handshake with {host} failed ({reason})", operator=refused) from None

    def _apply_timeout(self) -> None:
        remaining_seconds = self.deadline.remaining_seconds() if self._timeout is None else self._timeout
        if not remaining_seconds and self._timeout is None:
            raise TimeoutError("the send deadline passed while waiting for the broker")
        self._socket.settimeout(remaining_seconds)


def make_connect_error(reason: str, *, operator: bool = False) -> ProviderError:
    """Return the ``ProviderError`` for a failed broker connection.

    Pass ``operator=True`` if retrying cannot help until an operator fixes the cause.
    """
    error_class = ErrorClass.OPERATOR if operator else ErrorClass.UNAVAILABLE
    return ProviderError(
        "broker_connect_failed", reason, error_class=error_class, reach=FailureScope.ALL, is_connection_failure=True
    )


def make_too_large_error(code: str, reason: str, setting: str) -> ProviderError:
    """Return the error for an event that exceeds the broker's size limit. ``reason`` must not quote the event."""
    error = ProviderError(
        code,
        f"the event is too large for the broker ({reason}). Raise {setting}, then requeue the event",
        error_class=ErrorClass.PERMANENT,
    )
    # Masking would hide the sizes and the name of the setting.
    error.may_quote_message = False
    return error


def make_connection_lost_error(cause: str) -> ProviderError:
    """Return the ``ProviderError`` for a connection that broke while an event was being written.

    This is not a connection failure, because a broker may disconnect in response to an oversized event.
    """
    return ProviderError(
        "broker_connection_lost",
        f"connection lost before the event was sent ({cause})",
        error_class=ErrorClass.UNAVAILABLE,
        reach=FailureScope.PERHAPS_ALL,
    )


def build_trace_headers(event: OutgoingEvent) -> dict[str, str]:
    """Return the ``traceparent`` header that lets a consumer join the trace in which the event was emitted.

    The result is empty if the event has no valid trace context.
    """
    traceparent = str((event.trace_context or {}).get("traceparent"))
    return {"traceparent": traceparent} if _TRACEPARENT.fullmatch(traceparent) else {}


class BrokerSession(Protocol):
    """An established broker connection, used by one thread at a time."""

    socket: BrokerSocket
    is_idle: bool
    """True if no request is in flight."""

    def is_reusable(self) -> bool:
        """Return whether this idle connection is still open and can send another event."""

    def disconnect(self) -> None:
        """Close the connection gracefully, without waiting for a response."""


class BrokerSessionPool[S: BrokerSession]:
    """A thread-safe pool of broker connections that opens a new connection whenever none is idle."""

    def __init__(self, connect: Callable[[Deadline], S]) -> None:
        self._connect = connect
        # No lock is needed, because appending and popping are atomic.
        self._idle: deque[S] = deque()

    @contextmanager
    def acquire(self, deadline: Deadline) -> Iterator[S]:
        """Borrow a broker connection for the duration of the ``with`` block, opening one if none is idle.

        The connection is then returned to the pool, or closed if a request on it is still unanswered.
        """
        with translate_pre_send_errors(connecting=True):
            session = self._take_reusable_session(deadline) or self._connect(deadline)
        try:
            yield session
        finally:
            if session.is_idle:
                self._idle.append(session)
            else:
                session.socket.close()

    def close(self) -> None:
        """Close all idle broker connections."""
        for session in drain_idle(self._idle):
            session.socket.deadline = Deadline.after(_DISCONNECT_SECONDS)
            session.disconnect()

    def _take_reusable_session(self, deadline: Deadline) -> S | None:
        for session in drain_idle(self._idle):
            session.socket.deadline = deadline
            if session.is_reusable():
                return session
            session.disconnect()
        return None


def drain_idle[Item](idle: deque[Item]) -> Iterator[Item]:
    """Remove and yield idle connections, newest first. Other threads may take from the same pool."""
    with suppress(IndexError):
        while True:
            yield idle.pop()
