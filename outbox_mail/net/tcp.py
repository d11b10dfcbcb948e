"""TCP connections to named hosts, within a time that neither the resolver nor the server can stretch."""

from __future__ import annotations

import contextlib
import ipaddress
import math
import queue
import select
import socket
import ssl
import struct
import threading
from collections.abc import Callable, Collection, Sequence
from typing import Final

from outbox_mail.outbox.deliver.provider import Deadline

Choose = Callable[[Sequence[str]], Collection[str]]
"""Which of a host's addresses may be connected to. May raise where there is none."""

Left = Callable[[], float]
"""How many seconds there are left. It raises when there are none, and is asked before each wait."""

_Address = tuple[socket.AddressFamily, tuple[str, int] | tuple[str, int, int, int] | tuple[int, bytes]]
_CHUNK_BYTES: Final = 262_144
_TIMEVAL: Final = struct.Struct("ll")


class DialError(Exception):
    """No connection came about. ``host_unknown``: the resolver says that there is no such name."""

    def __init__(self, text: str, *, host_unknown: bool = False) -> None:
        super().__init__(text)
        self.host_unknown = host_unknown


def any_of(addresses: Sequence[str]) -> Collection[str]:
    """All of them."""
    return addresses


_NEXT_AFTER_SECONDS: Final = 2.0
"""Networks without a way out for IPv6 often swallow it without a word. TCP sends a lost packet again after 1 s."""


def dial(host: str, port: int, deadline: Deadline, choose: Choose = any_of) -> socket.socket:
    """Connect to the first address of ``host`` that answers. Each has little time, but for the last one.

    Raises ``DialError``, and what ``choose`` raises.
    """
    addresses = _resolve(host, port, deadline)
    chosen = choose([str(address[0]) for _, address in addresses])
    addresses = [found for found in addresses if str(found[1][0]) in chosen]
    problem = "no address"
    for place, (family, address) in enumerate(addresses):
        left = deadline.remaining_seconds()
        if left <= 0:
            break
        candidate = socket.socket(family, socket.SOCK_STREAM)
        try:
            others = len(addresses) - 1 - place
            candidate.settimeout(min(left / (others + 1), _NEXT_AFTER_SECONDS) if others else left)
            candidate.connect(address)
            candidate.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        except OSError as error:
            problem = reason_of(error)
            candidate.close()
        except BaseException:
            candidate.close()
            raise
        else:
            return candidate
    raise DialError(f"could not connect to {host}:{port} ({problem})")


def _resolve(host: str, port: int, deadline: Deadline) -> list[_Address]:
    with contextlib.suppress(ValueError):
        family = socket.AF_INET6 if ipaddress.ip_address(host).version == 6 else socket.AF_INET
        return [(family, (host, port))]
    found: queue.SimpleQueue[list[_Address] | OSError] = queue.SimpleQueue()

    def look_up() -> None:
        try:
            answers = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
        except (OSError, UnicodeError) as error:
            found.put(error if isinstance(error, OSError) else socket.gaierror(socket.EAI_NONAME, "not a host name"))
        else:
            found.put([(answer[0], answer[4]) for answer in answers])

    # getaddrinfo knows no timeout; a thread that it holds up is left behind and ends when the resolver gives up.
    threading.Thread(target=look_up, name="resolve", daemon=True).start()
    try:
        answer = found.get(timeout=deadline.remaining_seconds())
    except queue.Empty:
        raise DialError(f"the name {host} was not resolved in time") from None
    if isinstance(answer, OSError):
        unknown = isinstance(answer, socket.gaierror) and answer.errno == socket.EAI_NONAME
        raise DialError(f"the name {host} could not be resolved ({reason_of(answer)})", host_unknown=unknown)
    return answer


class TimedSocket:
    """One socket, in the clear or with TLS. No server can stretch a wait by letting its bytes drip in.

    For a timeout of its own Python asks the kernel three times for each call, and lets go of the interpreter each time,
    for which all other threads of a worker are waiting. So it has none here: the kernel ends the wait for an answer.
    TLS can't be ended so. Its socket never blocks; only ``_wait`` does.
    """

    __slots__ = ("_now", "socket")

    def __init__(self, connected: socket.socket) -> None:
        connected.setblocking(True)
        self.socket = connected
        self._now: int = socket.MSG_DONTWAIT
        """The flag for a call that must not block; TLS takes none."""

    def send(self, data: bytes | memoryview, left: Left) -> None:
        """Hand all of ``data`` to the kernel. An error means that some of its end was not handed over."""
        view = memoryview(data)
        left()
        while view:
            try:
                view = view[self.socket.send(view[:_CHUNK_BYTES], self._now) :]
            except (BlockingIOError, ssl.SSLWantWriteError):
                self._wait(select.POLLOUT, left)
            except ssl.SSLWantReadError:
                self._wait(select.POLLIN, left)

    def receive(self, most_bytes: int, left: Left) -> bytes:
        """Some bytes; none at the end."""
        while True:
            try:
                if not isinstance(self.socket, ssl.SSLSocket):
                    self._end_wait(left())
                elif not self.socket.pending():
                    self._wait(select.POLLIN, left)
                return self.socket.recv(most_bytes)
            except (BlockingIOError, ssl.SSLWantReadError):
                # The time is over, which ``left`` tells, or TLS has received what is of no interest here.
                continue
            except ssl.SSLWantWriteError:
                self._wait(select.POLLOUT, left)

    def is_quiet(self) -> bool:
        """Whether an idle connection is still open with nothing to read: no end of file, no parting words."""
        try:
            self.socket.recv(1, self._now)
        except (BlockingIOError, ssl.SSLWantReadError):
            return True
        except OSError:
            return False
        return False

    def start_tls(self, context: ssl.SSLContext, host: str | None, seconds: float) -> None:
        """Shake hands within ``seconds``. Raises ``OSError``, of which ``ssl.SSLError`` is one."""
        self.socket.settimeout(seconds)
        wrapped = context.wrap_socket(self.socket, server_hostname=host, do_handshake_on_connect=False)
        self.socket, self._now = wrapped, 0
        wrapped.do_handshake()
        wrapped.setblocking(False)

    def close(self) -> None:
        """Close the socket without a word. Safe to call twice, and in a forked child."""
        with contextlib.suppress(OSError):
            self.socket.close()

    def _end_wait(self, seconds: float) -> None:
        """Have the kernel answer ``EAGAIN`` by then."""
        whole, rest = divmod(math.ceil(seconds * 1_000_000), 1_000_000)
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, _TIMEVAL.pack(whole, rest))

    def _wait(self, event: int, left: Left) -> None:
        """Until the socket is ready or has failed, which the next call tells, or the time is over."""
        poll = select.poll()
        poll.register(self.socket, event)
        poll.poll(math.ceil(left() * 1000))


def is_loopback(host: str) -> bool:
    """Whether ``host`` is this machine."""
    try:
        return host.lower() == "localhost" or ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


def reason_of(error: OSError) -> str:
    """The system's words for an error, without paths or objects."""
    if isinstance(error, ssl.SSLError):
        return error.reason or type(error).__name__
    return error.strerror or str(error) or type(error).__name__
