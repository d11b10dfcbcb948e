"""A fake ERP that receives events over HTTP and simulates outages."""

import threading
from datetime import UTC, datetime
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import psycopg

from examples.demo.receivers.effect_log import record_effect
from outbox_mail.errors import EventFormatError, SignatureError
from outbox_mail.events import Inbox


class Erp(ThreadingHTTPServer):
    """An HTTP server that listens on a free port of 127.0.0.1 in a background thread until ``stop`` is called."""

    daemon_threads = True
    request_queue_size = 128

    def __init__(self, database_url: str, secret: str) -> None:
        super().__init__(("127.0.0.1", 0), _RequestHandler)
        self.database_url = database_url
        self.inbox = Inbox("erp", secrets=[secret])
        self.drops_responses = False
        """If true, events are processed but the response is a 504, as if a gateway had timed out."""
        self.maintenance: tuple[datetime, datetime] | None = None
        self.requests_during_maintenance = 0
        threading.Thread(target=self.serve_forever, args=(0.1,), name="erp", daemon=True).start()

    @property
    def url(self) -> str:
        """The URL of the event endpoint."""
        return f"http://127.0.0.1:{self.server_port}/events"

    def handle_event(self, connection: psycopg.Connection[Any], headers: dict[str, str], body: bytes) -> int:
        """Process an event unless it is a duplicate, and return the HTTP status."""
        if self.maintenance and self.maintenance[0] <= datetime.now(UTC) < self.maintenance[1]:
            self.requests_during_maintenance += 1
        try:
            with connection.transaction():
                if event := self.inbox.accept(connection, headers, body):
                    record_effect(connection, "erp", event)
        except SignatureError:
            return 401
        except EventFormatError:
            return 400
        return 504 if self.drops_responses else 204

    def stop(self) -> None:
        """Shut down the server."""
        self.shutdown()
        self.server_close()


class _RequestHandler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: Erp

    def handle(self) -> None:
        """Handle all requests on this HTTP connection with one database connection."""
        with psycopg.connect(self.server.database_url) as self.database:
            super().handle()

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        self.send_response(self.server.handle_event(self.database, dict(self.headers), body))
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, *_: object) -> None:
        """Suppress request logging, which would disrupt the demo's display."""
