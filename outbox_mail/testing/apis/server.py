"""An HTTP server that hosts a fake provider API, records requests and injects faults."""

import contextlib
import json
import re
import socket
import ssl
import threading
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from email import message_from_bytes
from email.utils import getaddresses
from enum import Enum
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, Final, Self

_DRIP_SECONDS: Final = 0.02


class Fault(Enum):
    """A network or protocol failure to simulate in place of a normal response."""

    LOST_BEFORE = "the connection is reset before the request's body is read"
    LOST_AFTER = "the connection is closed after the request is read"
    UNANSWERED = "the request is processed, but the connection is closed without a response"
    SILENT = "the request is read, but no response is sent"
    DRIP = "the request is read, and the response headers are sent slowly and never end"
    GARBAGE = "the request is read, and the response is not valid HTTP"
    ENDLESS = "the request is read, and the response never ends"
    CUT = "the request is processed, and the connection is closed during the response body"


@dataclass(frozen=True, slots=True)
class Reply:
    """An HTTP response. A ``body`` that is not bytes is encoded as JSON."""

    status: int
    body: Any = b""
    headers: Mapping[str, str] = field(default_factory=dict)

    def encode_body(self) -> bytes:
        """Return the encoded body."""
        return self.body if isinstance(self.body, bytes) else json.dumps(self.body).encode()


@dataclass(frozen=True, slots=True)
class ReceivedRequest:
    """A received HTTP request. Header names are in lower case."""

    method: str
    path: str
    headers: Mapping[str, str]
    body: bytes = field(repr=False)

    def json(self) -> Any:
        """Parse the body as JSON. Raise ``ValueError`` if it is invalid."""
        return json.loads(self.body)


@dataclass(frozen=True, slots=True)
class DeliveredEmail:
    """An email that the fake server accepted."""

    recipients: frozenset[str]
    subject: str | None = None
    text: str | None = None
    html: str | None = None
    message_id: str | None = None
    shown: frozenset[str] = frozenset()
    """The addresses that are visible to recipients."""
    files: tuple[tuple[str, bytes], ...] = ()
    headers: Mapping[str, str] = field(default_factory=dict)
    names: Mapping[str, str] = field(default_factory=dict)
    """Display names, keyed by address."""
    invites: bool | None = None
    """Whether the email is displayed as a calendar invitation, or None if unknown."""
    raw: bytes | None = field(default=None, repr=False)
    """The raw MIME message, if the API accepts that format."""


class FakeApi(ABC):
    """The base class for fake provider APIs."""

    key: str = "a-key-of-tests"

    def __init__(self) -> None:
        self.taken: list[DeliveredEmail] = []
        self.illegal: set[str] = set()
        """Addresses to treat as invalid. APIs that support this reject the whole email and identify the address."""
        self.violations: list[str] = []
        """Descriptions of the API rules that the client's requests have broken."""
        self._stored_responses: dict[str, tuple[bytes, Reply]] = {}

    @abstractmethod
    def answer(self, received: ReceivedRequest) -> Reply:
        """Validate a request and return the API's response."""

    def check(self, *, holds: bool, rule: str) -> None:
        """Record a violation of an API rule unless the condition passed as ``holds`` is true."""
        if not holds:
            self.violations.append(rule)

    def find_stored_response(self, token: str, received: ReceivedRequest, conflict: Reply) -> Reply | None:
        """Return the stored response for an idempotency key, or None if the key is new.

        Return ``conflict`` if the key was used with a different request body.
        """
        if token not in self._stored_responses:
            return None
        body, reply = self._stored_responses[token]
        return reply if body == received.body else conflict

    def store_response(self, token: str, received: ReceivedRequest, reply: Reply) -> None:
        """Store the response under the idempotency key ``token``, so that a retry gets the same response."""
        self._stored_responses[token] = (received.body, reply)


class ApiServer:
    """A context manager that serves a fake API on 127.0.0.1."""

    def __init__(self, api: FakeApi, *, tls: ssl.SSLContext | None = None) -> None:
        self.api = api
        self.received: list[ReceivedRequest] = []
        """The requests that were passed to the API."""
        self.seen: list[ReceivedRequest] = []
        """All complete requests, including those that got an injected fault or response."""
        self.connections = 0
        self.always: Fault | Reply | None = None
        """A fault or response to apply to every request until this attribute is reset to None."""
        self.stopping = threading.Event()
        self._next: deque[Fault | Reply] = deque()
        self._lock = threading.Lock()
        self._open: set[socket.socket] = set()
        self._server = _Server(("127.0.0.1", 0), _Handler)
        self._server.owner = self
        self._scheme = "https" if tls else "http"
        if tls:
            # The first read performs the handshake, so a slow client cannot block the thread that accepts connections.
            self._server.socket = tls.wrap_socket(self._server.socket, server_side=True, do_handshake_on_connect=False)

    @property
    def url(self) -> str:
        """The base URL, such as ``http://127.0.0.1:port``."""
        return f"{self._scheme}://127.0.0.1:{self._server.server_address[1]}"

    def next(self, *what: Fault | Reply) -> None:
        """Queue faults or responses for the next requests, one per request."""
        with self._lock:
            self._next.extend(what)

    def close_connections(self) -> None:
        """Close all open connections to simulate an idle timeout."""
        with self._lock:
            for connection in self._open:
                with contextlib.suppress(OSError):
                    connection.shutdown(socket.SHUT_RDWR)

    def __enter__(self) -> Self:
        self._thread = threading.Thread(target=self._server.serve_forever, args=(0.02,), daemon=True)
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stopping.set()
        self.close_connections()
        # On Linux this wakes the serving thread, which otherwise notices the shutdown only at its next poll.
        with contextlib.suppress(OSError):
            self._server.socket.shutdown(socket.SHUT_RDWR)
        self._server.shutdown()
        self._thread.join(10)
        self._server.server_close()

    def pop_injected_fault(self) -> Fault | Reply | None:
        """Return the fault or response to inject for the next request, if any."""
        with self._lock:
            return self._next.popleft() if self._next else self.always

    def register_connection(self, connection: socket.socket) -> None:
        """Track a new client connection, so that ``close_connections()`` can close it."""
        with self._lock:
            self.connections += 1
            self._open.add(connection)
        # A connection that is accepted during the shutdown would keep its thread, and so the shutdown, waiting.
        if self.stopping.is_set():
            self.close_connections()

    def unregister_connection(self, connection: socket.socket) -> None:
        """Stop tracking a client connection that has been closed."""
        with self._lock:
            self._open.discard(connection)

    def handle_request(self, received: ReceivedRequest) -> Reply:
        """Record a request and return the API's response."""
        with self._lock:
            self.received.append(received)
            return self.api.answer(received)


class _Server(ThreadingHTTPServer):
    # Join threads on shutdown, because leftover threads would distort later memory measurements.
    daemon_threads = False
    # With the default of 5, a burst of connections on a busy machine would lose requests.
    request_queue_size = 1024
    owner: ApiServer


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    # Headers and body are written separately, and Nagle's algorithm would delay the second write.
    disable_nagle_algorithm = True
    server: _Server

    def setup(self) -> None:
        super().setup()
        self.server.owner.register_connection(self.connection)

    def finish(self) -> None:
        self.server.owner.unregister_connection(self.connection)
        with contextlib.suppress(OSError):
            super().finish()

    def handle_one_request(self) -> None:
        try:
            super().handle_one_request()
        except OSError:
            self.close_connection = True

    def do_POST(self) -> None:
        injected = self.server.owner.pop_injected_fault()
        if injected is Fault.LOST_BEFORE:
            self.close_connection = True
            self._reset_connection()
            return
        length = int(self.headers.get("Content-Length", "0"))
        body = self.rfile.read(length)
        if len(body) < length:
            # The client disconnected, so discard the incomplete request.
            self.close_connection = True
            return
        received = ReceivedRequest(
            self.command, self.path, {name.lower(): value for name, value in self.headers.items()}, body
        )
        self.server.owner.seen.append(received)
        if isinstance(injected, Fault):
            self.close_connection = True
            self._simulate_fault(injected, received)
            return
        self._send_reply(injected or self.server.owner.handle_request(received))

    do_CONNECT = do_DELETE = do_GET = do_PATCH = do_PUT = do_POST  # noqa: N815 - names that http.server looks up

    def _send_reply(self, reply: Reply) -> None:
        content = reply.encode_body()
        self.send_response(reply.status)
        for name, value in {"Content-Length": str(len(content)), **reply.headers}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(content)

    def _simulate_fault(self, fault: Fault, received: ReceivedRequest) -> None:
        stopping = self.server.owner.stopping
        match fault:
            case Fault.UNANSWERED:
                self.server.owner.handle_request(received)
            case Fault.SILENT:
                self._wait_for_disconnect(stopping)
            case Fault.DRIP:
                self.wfile.write(b"HTTP/1.1 100 Continue\r\nX-Drip: ")
                while not stopping.wait(_DRIP_SECONDS):
                    self.wfile.write(b"x")
            case Fault.GARBAGE:
                self.wfile.write(b"220 this is a mail server\r\n")
            case Fault.ENDLESS:
                self.wfile.write(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n")
                while not stopping.is_set():
                    self.wfile.write(b"10000\r\n" + b"x" * 0x10000 + b"\r\n")
            case Fault.CUT:
                content = self.server.owner.handle_request(received).encode_body()
                self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % (len(content) + 10))
                self.wfile.write(content[: len(content) // 2])
            case _:
                return

    def _wait_for_disconnect(self, stopping: threading.Event) -> None:
        """Wait for the client to disconnect."""
        self.connection.settimeout(0.05)
        while not stopping.is_set():
            try:
                if not self.connection.recv(1):
                    return
            except TimeoutError:
                continue

    def _reset_connection(self) -> None:
        """Reset the TCP connection, so that the client's pending writes fail too."""
        with contextlib.suppress(OSError):
            self.connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\x01\0\0\0\0\0\0\0")
            self.connection.close()

    def log_message(self, *_: object) -> None:
        """Suppress request logging."""


def parse_addresses(value: str) -> tuple[str, ...]:
    """Extract the addresses from a ``Name <address>, …`` list."""
    return tuple(address for _, address in getaddresses([value]) if "@" in address)


def parse_display_names(*values: str) -> dict[str, str]:
    """Extract the display names from ``Name <address>, …`` lists, keyed by address."""
    return {address: name for name, address in getaddresses(values) if name}


def is_calendar_invitation(content_type: str) -> bool:
    """Return whether the content type is that of a calendar invitation, which has a ``method`` parameter (RFC 6047)."""
    return re.match(r"text/calendar;(.*;)? *method=\w", content_type, re.IGNORECASE) is not None


def merge_addresses(*values: Iterable[str]) -> frozenset[str]:
    """Merge address lists into one set."""
    return frozenset(address for value in values for address in value)


def parse_raw_email(data: bytes, recipients: Iterable[str]) -> DeliveredEmail:
    """Build a ``DeliveredEmail`` record from a raw MIME message."""
    head = message_from_bytes(data)
    visible = (parse_addresses(str(value)) for name in ("To", "Cc") for value in head.get_all(name, []))
    return DeliveredEmail(
        frozenset(recipients), message_id=head["Message-ID"], shown=merge_addresses(*visible), raw=data
    )
