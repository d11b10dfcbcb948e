"""TCP connections with a deadline that covers DNS resolution and all I/O."""

import contextlib
import ipaddress
import math
import queue
import select
import socket
import ssl
import struct
import sys
import threading
from collections.abc import Callable, Collection, Sequence
from typing import Final

from outbox_mail.outbox.deliver.provider import Deadline

if sys.platform == "linux":
    _DONT_WAIT: int = socket.MSG_DONTWAIT
else:
    # Windows lacks the flag, and macOS can block in send() despite it.
    _DONT_WAIT = 0

AddressFilter = Callable[[Sequence[str]], Collection[str]]
"""A function that takes the IP addresses of a host and returns the allowed addresses.

It may raise an exception if no address is allowed.
"""

RemainingSeconds = Callable[[], float]
"""A function that returns the seconds left until a deadline, or raises an exception if the deadline has passed."""

_Address = tuple[socket.AddressFamily, tuple[str, int] | tuple[str, int, int, int] | tuple[int, bytes]]
_CHUNK_BYTES: Final = 262_144
_TIMEVAL: Final = struct.Struct("ll")
_MAX_RECEIVE_TIMEOUT_SECONDS: Final = 1.0
"""A longer wait is made in steps, so that most receives use the same kernel timeout and need not set it."""


class TcpConnectError(Exception):
    """Raised when a TCP connection cannot be opened. ``host_unknown`` is True if the host name does not exist."""

    def __init__(self, text: str, *, host_unknown: bool = False) -> None:
        super().__init__(text)
        self.host_unknown = host_unknown


def allow_all_addresses(addresses: Sequence[str]) -> Collection[str]:
    """Return the IP addresses unchanged. This is the default address filter, which allows every address."""
    return addresses


_PER_ADDRESS_TIMEOUT_SECONDS: Final = 2.0
"""How long to try connecting to one IP address before moving on to the host's next address.

The timeout is short because unroutable IPv6 packets are often dropped silently. It still allows for one TCP
retransmission, which happens after one second.
"""


def open_tcp_connection(
    host: str, port: int, deadline: Deadline, choose: AddressFilter = allow_all_addresses
) -> socket.socket:
    """Connect to the first reachable IP address of ``host`` and return the socket.

    The ``choose`` callback selects the addresses that may be tried. Exceptions that it raises propagate to the caller.
    Raises ``TcpConnectError`` if no connection can be made before the deadline.
    """
    addresses = _resolve_host(host, port, deadline)
    chosen = choose([str(address[0]) for _, address in addresses])
    addresses = [found for found in addresses if str(found[1][0]) in chosen]
    problem = "no IP address could be tried"
    for index, (family, address) in enumerate(addresses):
        remaining = deadline.remaining_seconds()
        if remaining <= 0:
            break
        candidate = socket.socket(family, socket.SOCK_STREAM)
        try:
            others = len(addresses) - 1 - index
            candidate.settimeout(min(remaining / (others + 1), _PER_ADDRESS_TIMEOUT_SECONDS) if others else remaining)
            candidate.connect(address)
            candidate.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        except OSError as error:
            problem = describe_os_error(error)
            candidate.close()
        except BaseException:
            candidate.close()
            raise
        else:
            return candidate
    raise TcpConnectError(f"could not connect to {host}:{port} ({problem})")


def _resolve_host(host: str, port: int, deadline: Deadline) -> list[_Address]:
    with contextlib.suppress(ValueError):
        family = socket.AF_INET6 if ipaddress.ip_address(host).version == 6 else socket.AF_INET
        return [(family, (host, port))]
    found: queue.SimpleQueue[list[_Address] | OSError] = queue.SimpleQueue()

    def look_up() -> None:
        try:
            results = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
        except OSError as error:
            found.put(error)
        except UnicodeError:
            found.put(socket.gaierror(socket.EAI_NONAME, "not a valid host name"))
        else:
            found.put([(result[0], result[4]) for result in results])

    # getaddrinfo() has no timeout. A blocked thread is abandoned and exits when the resolver gives up.
    threading.Thread(target=look_up, name="resolve", daemon=True).start()
    try:
        result = found.get(timeout=deadline.remaining_seconds())
    except queue.Empty:
        raise TcpConnectError(
            f"the host name {host} was not resolved in time. Check that the DNS server is reachable"
        ) from None
    if isinstance(result, OSError):
        unknown = isinstance(result, socket.gaierror) and result.errno == socket.EAI_NONAME
        raise TcpConnectError(
            f"the host name {host} could not be resolved ({describe_os_error(result)}). Check its spelling and the "
            "DNS configuration",
            host_unknown=unknown,
        )
    return result


class DeadlineSocket:
    """A plain or TLS socket that times out at a fixed deadline, even if the server keeps sending data slowly.

    On Linux it uses kernel timeouts, because Python's socket timeouts cost three system calls per operation.
    """

    __slots__ = ("_nonblocking_flags", "_receive_timeout_seconds", "socket")

    def __init__(self, connected: socket.socket) -> None:
        connected.setblocking(bool(_DONT_WAIT))
        self.socket = connected
        self._nonblocking_flags = _DONT_WAIT
        """The flags that make ``send()`` and ``recv()`` non-blocking, or 0 if the socket itself is non-blocking."""
        self._receive_timeout_seconds = 0.0

    def send(self, data: bytes | memoryview, remaining: RemainingSeconds) -> None:
        """Write all of ``data`` to the socket, or raise an exception if the write cannot be completed."""
        view = memoryview(data)
        remaining()
        while view:
            try:
                view = view[self.socket.send(view[:_CHUNK_BYTES], self._nonblocking_flags) :]
            except BlockingIOError, ssl.SSLWantWriteError:
                self._wait_until_ready(remaining, writing=True)
            except ssl.SSLWantReadError:
                self._wait_until_ready(remaining)

    def send_without_waiting(self, data: bytes) -> None:
        """Write as much of ``data`` as the socket accepts immediately, and ignore errors."""
        with contextlib.suppress(OSError):
            self.socket.send(data, self._nonblocking_flags)

    def receive(self, max_bytes: int, remaining: RemainingSeconds) -> bytes:
        """Read up to ``max_bytes``. An empty result means EOF."""
        while True:
            try:
                if self._nonblocking_flags:
                    self._set_receive_timeout(min(remaining(), _MAX_RECEIVE_TIMEOUT_SECONDS))
                elif not (isinstance(self.socket, ssl.SSLSocket) and self.socket.pending()):
                    self._wait_until_ready(remaining)
                return self.socket.recv(max_bytes)
            except BlockingIOError, ssl.SSLWantReadError:
                # The wait timed out, or a TLS record had no application data. ``remaining`` raises at the deadline.
                continue
            except ssl.SSLWantWriteError:
                self._wait_until_ready(remaining, writing=True)

    def is_open_and_idle(self) -> bool:
        """Return whether an idle connection is still open, with no pending data or EOF."""
        try:
            self.socket.recv(1, self._nonblocking_flags)
        except OSError as error:
            return isinstance(error, BlockingIOError | ssl.SSLWantReadError)
        return False

    def start_tls(self, context: ssl.SSLContext, host: str | None, seconds: float) -> None:
        """Perform the TLS handshake with the given timeout. Raises ``OSError`` or ``ssl.SSLError`` on failure."""
        self.socket.settimeout(seconds)
        wrapped = context.wrap_socket(self.socket, server_hostname=host, do_handshake_on_connect=False)
        self.socket, self._nonblocking_flags = wrapped, 0
        wrapped.do_handshake()
        wrapped.setblocking(False)

    def receive_after_failed_tls(self, max_bytes: int) -> bytes:
        """Return the unencrypted data that a failed TLS handshake has left unread, without waiting for more."""
        try:
            self.socket.setblocking(False)
            return socket.socket.recv(self.socket, max_bytes)
        except OSError:
            return b""

    def close(self) -> None:
        """Close the socket without sending anything. Safe to call twice or in a forked child."""
        with contextlib.suppress(OSError):
            self.socket.close()

    def _set_receive_timeout(self, seconds: float) -> None:
        """Make a blocking receive fail with ``EAGAIN`` after ``seconds``."""
        if seconds == self._receive_timeout_seconds:
            return
        self._receive_timeout_seconds = seconds
        whole, rest = divmod(math.ceil(seconds * 1_000_000), 1_000_000)
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, _TIMEVAL.pack(whole, rest))

    def _wait_until_ready(self, remaining: RemainingSeconds, *, writing: bool = False) -> None:
        """Wait until the socket is ready or has failed, or until the deadline passes.

        The caller must retry its socket operation to find out what happened.
        """
        if sys.platform == "win32":
            sockets = [self.socket]
            select.select([] if writing else sockets, sockets if writing else [], sockets, remaining())
        else:
            poll = select.poll()
            poll.register(self.socket, select.POLLOUT if writing else select.POLLIN)
            poll.poll(math.ceil(remaining() * 1000))


def is_loopback(host: str) -> bool:
    """Return whether ``host`` is localhost or a loopback address."""
    try:
        return host.lower() == "localhost" or ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


def describe_os_error(error: OSError) -> str:
    """Return a short description of an OS or TLS error, such as "Connection refused", for use in error messages."""
    if isinstance(error, ssl.SSLError):
        return error.reason or type(error).__name__
    return error.strerror or str(error) or type(error).__name__
