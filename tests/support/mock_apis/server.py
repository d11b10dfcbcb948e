"""The HTTP server that the mock business APIs share."""

import json
import threading
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field
from email.message import Message
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, Self
from urllib.parse import parse_qsl, unquote, urlsplit


@dataclass(frozen=True)
class Request:
    """A request that a mock received."""

    method: str
    path: str
    query_fields: list[tuple[str, str]]
    headers: Message
    body: bytes

    @property
    def query(self) -> dict[str, str]:
        """The last value of each query field."""
        return dict(self.query_fields)

    def parse_json(self) -> Any:
        """Return the parsed body, which must be declared as JSON."""
        assert self.headers.get_content_type() == "application/json"
        return json.loads(self.body)


@dataclass(frozen=True)
class Response:
    """A response with an optional JSON body."""

    status: int
    body: Any = None
    headers: list[tuple[str, str]] = field(default_factory=list)


class MockApi:
    """A JSON API on 127.0.0.1. Subclasses implement ``handle()``, which runs for one request at a time."""

    def __init__(self) -> None:
        self.counts: Counter[str] = Counter()
        """How often each notable situation has occurred, so that tests can prove that a fault was injected."""
        self.lock = threading.Lock()
        self._server = _Server(("127.0.0.1", 0), _Handler)
        self._server.api = self
        self.origin = f"http://127.0.0.1:{self._server.server_port}"

    def handle(self, request: Request) -> Response:
        """Apply the request and return its response."""
        raise NotImplementedError

    def respond(self, request: Request) -> Response | None:
        """Return the response to send, or None to close the connection without one. Override it to inject faults."""
        with self.lock:
            return self.handle(request)

    def __enter__(self) -> Self:
        threading.Thread(target=self._server.serve_forever, args=(0.02,), daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self._server.shutdown()
        self._server.server_close()


class _Server(ThreadingHTTPServer):
    request_queue_size = 128
    api: MockApi


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: _Server

    def handle(self) -> None:
        # Tests kill workers in the middle of a request.
        with suppress(ConnectionError):
            super().handle()

    def do_GET(self) -> None:
        url, length = urlsplit(self.path), int(self.headers.get("Content-Length", 0))
        # As in OData servers, a plus sign is not a space.
        query = parse_qsl(url.query.replace("+", "%2B"))
        request = Request(self.command, unquote(url.path), query, self.headers, self.rfile.read(length))
        response = self.server.api.respond(request) if len(request.body) == length else None
        if response is None:
            self.close_connection = True
            return
        body = b"" if response.body is None else json.dumps(response.body).encode()
        self.send_response(response.status)
        for name, value in response.headers:
            self.send_header(name, value)
        if response.status != 204:
            self.send_header("Content-Type", "application/json")
            self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    do_POST = do_PUT = do_PATCH = do_DELETE = do_GET  # noqa: N815 - the names that http.server calls

    def log_message(self, *_: Any, **__: Any) -> None:
        """Keep requests out of the test output."""
