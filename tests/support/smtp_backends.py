"""Sends the same email through Django's SMTP backend and through the outbox."""

import socket
from contextlib import ExitStack
from email import message_from_bytes, policy
from typing import Any

import psycopg
from aiosmtpd.controller import Controller
from aiosmtpd.smtp import Envelope
from django.core.mail import EmailMessage
from django.core.mail.backends import smtp

from outbox_mail.django import EmailBackend
from outbox_mail.outbox.signals import Signals
from outbox_mail.runtime.wiring import build_email_delivery
from outbox_mail.settings import Settings


class Backends:
    """Sends email to one SMTP server, either directly or through the outbox and a worker."""

    def __init__(self, stack: ExitStack, connection: psycopg.Connection[Any], **settings: Any) -> None:
        with socket.create_server(("127.0.0.1", 0)) as unused:
            self.port = unused.getsockname()[1]
        self.stack, self.connection, self.settings = stack, connection, settings
        self.received: list[Envelope] = []
        server = Controller(self, hostname="127.0.0.1", port=self.port, server_hostname="mx.test", ready_timeout=60)
        server.start()
        stack.callback(server.stop)
        self.configure_worker()

    async def handle_DATA(self, _server: object, _session: object, envelope: Envelope) -> str:  # noqa: N802
        self.received.append(envelope)
        return "250 OK"

    def configure_worker(self, **changes: Any) -> None:
        settings = Settings(provider_url=f"smtp://127.0.0.1:{self.port}?tls=none", **self.settings, **changes)
        self.delivery = build_email_delivery(settings, Signals(), process="test")
        for resource in (self.delivery.database, *self.delivery.dispatch.providers.values()):
            self.stack.callback(resource.close)

    def send_directly(self, message: EmailMessage) -> Envelope:
        assert smtp.EmailBackend(host="127.0.0.1", port=self.port).send_messages([message]) == 1
        return self.received.pop()

    def deliver_pending(self) -> Any:
        """Deliver the only pending message, and return its status, error code and error message."""
        [(id_,)] = self.connection.execute("SELECT id FROM email_messages WHERE status = 'PENDING'")
        self.delivery.deliver(id_)
        query = "SELECT status, error_code, error_message FROM email_messages WHERE id = %s"
        return self.connection.execute(query, [id_]).fetchone()

    def send(self, message: EmailMessage) -> Envelope:
        assert EmailBackend().send_messages([message]) == 1
        assert self.deliver_pending() == ("SENT", None, None)
        return self.received.pop()

    def expect_failure(self, message: EmailMessage, code: str, cause: str) -> None:
        assert EmailBackend().send_messages([message]) == 1
        status, error_code, reason = self.deliver_pending()
        assert status == "FAILED"
        assert error_code == code
        assert self.received == []
        assert cause in reason


def parse_email(envelope: Envelope) -> Any:
    return message_from_bytes(envelope.content, policy=policy.default)
