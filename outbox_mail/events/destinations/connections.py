"""Connections to brokers: every byte under the deadline of the event that is sent, and kept for the next event."""

from __future__ import annotations

import re
import socket
import ssl
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Final, Generic, Protocol, TypeVar
from urllib.parse import unquote, urlsplit

from outbox_mail.config.toml_table import TomlKeys
from outbox_mail.errors import ConfigurationError, ErrorClass, ProviderError, Reach
from outbox_mail.net.tcp import DialError, dial, reason_of
from outbox_mail.outbox.deliver.pre_send_errors import guard_unsent
from outbox_mail.outbox.deliver.provider import Deadline

_SECURE: Final = frozenset({"amqps", "rediss"})
_CONNECT_SECONDS: Final = 15.0
_PART_SECONDS: Final = 1.0
_CHUNK_BYTES: Final = 65_536
_KEEP_ALIVE: Final = (
    (socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1),
    (socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 30),
    (socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 10),
    (socket.IPPROTO_TCP, socket.TCP_KEEPCNT, 3),
)


@dataclass(frozen=True, slots=True)
class Address:
    """Where a broker is, and who asks."""

    host: str
    port: int
    path: str
    """Behind host and port, percent-decoded, without its slash."""
    user: str | None = None
    password: str | None = field(default=None, repr=False)
    tls: ssl.SSLContext | None = field(default=None, repr=False)

    @classmethod
    def read(cls, keys: TomlKeys, *, port: int, tls_port: int) -> Address:
        """From ``url``, ``password`` and ``ca_file``.

        Raises ``ConfigurationError`` that names the key at fault and shows no secret.
        """
        url = keys.text("url")
        passwords, ca_file = keys.secrets("password"), keys.text("ca_file", "")
        try:
            parts = urlsplit(url)
            given_port = parts.port
        except ValueError:
            raise ConfigurationError("url: it can't be read as a URL") from None
        if not parts.hostname or parts.query or "#" in url or re.search(r"[\x00-\x20\x7f]", url):
            raise ConfigurationError(f"url: write {parts.scheme}://user@host:port/ and nothing behind it")
        secure = parts.scheme in _SECURE
        password = passwords[0] if passwords else unquote(parts.password or "") or None
        return cls(
            host=parts.hostname,
            port=given_port or (tls_port if secure else port),
            path=unquote(parts.path.removeprefix("/")),
            user=unquote(parts.username) if parts.username else None,
            password=password,
            tls=_tls(ca_file) if secure else None,
        )


def _tls(ca_file: str) -> ssl.SSLContext:
    try:
        return ssl.create_default_context(cafile=ca_file or None)
    except (OSError, ssl.SSLError) as error:
        raise ConfigurationError(f"ca_file: {ca_file} can't be read as PEM ({error})") from None


class Wire:
    """A connected socket that never waits beyond ``deadline``, however slowly the other side's bytes drip in."""

    def __init__(self, address: Address, deadline: Deadline) -> None:
        """Connect. Raises ``ProviderError``: unavailable, or operator where the name or the certificate is wrong."""
        self.deadline = Deadline.after(min(deadline.remaining_seconds(), _CONNECT_SECONDS))
        self._timeout: float | None = None
        try:
            self._socket = dial(address.host, address.port, self.deadline)
        except DialError as error:
            raise unreachable(str(error), operator=error.host_unknown) from None
        # It tells when the other machine is gone, and keeps firewalls from forgetting a connection that is idle.
        for level, option, value in _KEEP_ALIVE:
            self._socket.setsockopt(level, option, value)
        if address.tls:
            self._shake_hands(address.tls, address.host)
        self.deadline = deadline

    def recv(self, size: int) -> bytes:
        """Some bytes; none at the end."""
        self._bound()
        try:
            # Whoever is no broker may announce a frame of a gigabyte.
            return self._socket.recv(min(size, _CHUNK_BYTES))
        except (BlockingIOError, ssl.SSLWantReadError):
            raise TimeoutError("there is nothing yet") from None

    def sendall(self, data: bytes | memoryview) -> None:
        """Hand all of ``data`` to the kernel; an error means that some of its end was not handed over."""
        self._bound()
        self._socket.sendall(data)

    def settimeout(self, seconds: float | None) -> None:
        """A shorter bound than the deadline, for each call."""
        self._timeout = seconds

    def gettimeout(self) -> float | None:
        """That bound."""
        return self._timeout

    def shutdown(self, how: int) -> None:
        """As a socket's."""
        self._socket.shutdown(how)

    def close(self) -> None:
        """Close it without a word. Safe to call twice."""
        self._socket.close()

    def _shake_hands(self, tls: ssl.SSLContext, host: str) -> None:
        plain = self._socket
        try:
            plain.settimeout(self.deadline.require("before TLS"))
            self._socket = tls.wrap_socket(plain, server_hostname=host)
        except OSError as error:
            plain.close()
            refused = isinstance(error, ssl.SSLError) and not isinstance(error, ssl.SSLEOFError)
            words = error.verify_message if isinstance(error, ssl.SSLCertVerificationError) else reason_of(error)
            raise unreachable(f"there is no TLS with {host} ({words})", operator=refused) from None

    def _bound(self) -> None:
        left = self.deadline.remaining_seconds() if self._timeout is None else self._timeout
        if not left and self._timeout is None:
            raise TimeoutError("the deadline passed")
        self._socket.settimeout(left)


def unreachable(words: str, *, operator: bool = False) -> ProviderError:
    """No event can go there: for now, or until the ``operator`` has mended something."""
    error_class = ErrorClass.OPERATOR if operator else ErrorClass.UNAVAILABLE
    return ProviderError("broker_connect_failed", words, error_class=error_class, reach=Reach.ALL)


class BrokerSession(Protocol):
    """A connection that is ready to take events, of one thread at a time."""

    wire: Wire
    settled: bool
    """Nothing is under way on it."""

    def is_fit(self) -> bool:
        """Whether it may take another event, after what came in while it was idle."""

    def part(self) -> None:
        """Close it as the protocol wants it, without waiting for an answer."""


S = TypeVar("S", bound=BrokerSession)


class BrokerSessions(Generic[S]):
    """As many as were needed at one time. An idle one waits for the next event of any thread."""

    def __init__(self, connect: Callable[[Deadline], S]) -> None:
        self._connect = connect
        # Appending and popping are atomic.
        self._idle: deque[S] = deque()

    @contextmanager
    def one(self, deadline: Deadline) -> Iterator[S]:
        """The one that was used last, else a new one. One that is not ``settled`` afterwards is closed."""
        with guard_unsent(connecting=True):
            session = self._kept(deadline) or self._connect(deadline)
        try:
            yield session
        finally:
            if session.settled:
                self._idle.append(session)
            else:
                session.wire.close()

    def close(self) -> None:
        """Part from all that are idle."""
        while session := self._pop():
            session.wire.deadline = Deadline.after(_PART_SECONDS)
            session.part()

    def _kept(self, deadline: Deadline) -> S | None:
        while session := self._pop():
            session.wire.deadline = deadline
            if session.is_fit():
                return session
            session.part()
        return None

    def _pop(self) -> S | None:
        try:
            return self._idle.pop()
        except IndexError:
            return None
