"""An ERP that takes events over HTTP, and has its bad hours."""

from __future__ import annotations

import threading
from datetime import UTC, datetime
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import psycopg

from examples.demo.receivers.effect_log import book
from outbox_mail.errors import SignatureError
from outbox_mail.events import Inbox


class Erp(ThreadingHTTPServer):
    """Listens on a free port of 127.0.0.1, in a thread of its own, until ``stop``."""

    daemon_threads = True

    def __init__(self, database_url: str, secret: str) -> None:
        super().__init__(("127.0.0.1", 0), _Request)
        self.database_url = database_url
        self.inbox = Inbox("erp", secrets=[secret])
        self.answers_get_lost = False
        """It works, but a gateway answers in its place that it does not."""
        self.maintenance: tuple[datetime, datetime] | None = None
        self.asked_in_maintenance = 0
        threading.Thread(target=self.serve_forever, args=(0.1,), name="erp", daemon=True).start()

    @property
    def url(self) -> str:
        """Where events go."""
        return f"http://127.0.0.1:{self.server_port}/events"

    def take(self, connection: psycopg.Connection[Any], headers: dict[str, str], body: bytes) -> int:
        """Book an event, unless the inbox has it already; returns the HTTP status."""
        if self.maintenance and self.maintenance[0] <= datetime.now(UTC) < self.maintenance[1]:
            self.asked_in_maintenance += 1
        try:
            with connection.transaction():
                if event := self.inbox.accept(connection, headers, body):
                    book(connection, "erp", event)
        except SignatureError:
            return 401
        return 504 if self.answers_get_lost else 204

    def stop(self) -> None:
        """Take nothing more."""
        self.shutdown()
        self.server_close()


class _Request(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: Erp

    def handle(self) -> None:
        """All requests of one connection, on one connection to the database."""
        with psycopg.connect(self.server.database_url) as self.database:
            super().handle()

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        self.send_response(self.server.take(self.database, dict(self.headers), body))
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, *_: object) -> None:
        """The terminal is for the demo."""
