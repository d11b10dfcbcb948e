"""Whatever Django's SMTP backend sends, the outbox sends alike or records as FAILED."""

from __future__ import annotations

import re
import socket
from collections.abc import Iterator
from contextlib import ExitStack
from email import message_from_bytes, policy
from email.utils import getaddresses
from pathlib import Path
from typing import Any

import psycopg
import pytest
from aiosmtpd.controller import Controller
from aiosmtpd.smtp import Envelope
from django.core.mail import EmailMessage
from django.core.mail.backends import smtp
from django.db import IntegrityError, connections

from outbox_mail import enqueue
from outbox_mail.django import EmailBackend, email_backend
from outbox_mail.errors import InvalidRequestError
from outbox_mail.mail.templates.names import PRERENDERED
from outbox_mail.outbox.signals import Signals
from outbox_mail.runtime.wiring import build_email_delivery
from outbox_mail.settings import Settings
from tests.handles import django_connection
from tests.integration.django import sample_messages as samples
from tests.integration.django.sample_messages import build_message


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


@pytest.fixture
def backends(database_url: str, connection: psycopg.Connection[Any], hello: Path) -> Iterator[Backends]:
    with django_connection(database_url) as own, ExitStack() as stack:
        own.set_autocommit(True)
        connections["default"] = own
        yield Backends(
            stack, connection, database_url=database_url, templates=str(hello), default_sender="ops@example.com"
        )
        del connections["default"]


def parse_email(envelope: Envelope) -> Any:
    return message_from_bytes(envelope.content, policy=policy.default)


def describe_email(envelope: Envelope, message: EmailMessage) -> dict[str, Any]:
    """Return what a recipient can observe, apart from transfer encodings, boundaries and generated values."""
    mail = parse_email(envelope)
    described: dict[str, Any] = {"MAIL FROM": envelope.mail_from, "RCPT TO": set(envelope.rcpt_tos)}
    ignored = {"Date", "Message-ID", "MIME-Version", "Content-Transfer-Encoding"} - set(message.extra_headers)
    for number, part in enumerate(mail.walk()):
        for name, raw in part.raw_items():
            text = str(policy.default.header_fetch_parse(name, raw)).strip()
            if name in {"From", "To", "Cc", "Reply-To"}:
                # A comment is displayed as a name, and only this parser keeps it.
                described[f"{number} {name}"] = getaddresses([raw if "(" in raw else text])
            elif name not in ignored:
                described.setdefault(f"{number} {name}", []).append(re.sub(r'boundary=".*?"', "", text))
        if not part.is_multipart():
            data = part.get_payload(decode=True)
            # SMTP ends the last line of an email.
            described[f"{number} body"] = data.removesuffix(b"\r\n") if part is mail else data
    return described


def test_emails_arrive_as_with_the_smtp_backend(backends: Backends) -> None:
    differences = []
    for name, message in samples.build_deliverable_messages().items():
        expected = describe_email(backends.send_directly(message), message)
        try:
            actual = describe_email(backends.send(message), message)
        except (AssertionError, InvalidRequestError) as error:
            differences.append(f"{name}: {error}")
            continue
        differences += [
            f"{name}, {key}: {actual.get(key)!r:.200} instead of {expected.get(key)!r:.200}"
            for key in expected | actual
            if actual.get(key) != expected.get(key)
        ]

    assert not differences, "\n".join(differences)


def test_attachments_and_signed_parts_keep_their_bytes(backends: Backends) -> None:
    files = [("a.ics", samples.CALENDAR.encode(), "text/calendar"), ("a.csv", samples.CSV.encode(), "text/csv")]

    mail = parse_email(backends.send(build_message(attachments=files)))
    signed = backends.send(build_message(samples.RawMessage, body=samples.SIGNED))

    assert [part.get_payload(decode=True) for part in mail.iter_attachments()] == [data for _, data, _ in files]
    assert signed.content.endswith(samples.SIGNED.partition(b"\n\n")[2].replace(b"\n", b"\r\n"))


def test_malformed_headers_are_repaired(backends: Backends) -> None:
    headers = {"Reply-To": None, "X-Campaign": None, "Message-ID": "order.1@example.com", "To": "list@example.com"}
    message = build_message(subject="word " * 600, extra_headers=dict(headers))

    mail = parse_email(backends.send(message))

    assert [mail.get_all(name) for name in headers] == [None, None, ["<order.1@example.com>"], ["list@example.com"]]
    assert mail["Subject"] == "word " * 399 + "word…"
    assert message.extra_headers == headers
    assert parse_email(backends.send(build_message(subject="a\0b")))["Subject"] == r"a\x00b"


def test_message_id_from_a_subclass_and_null_sender_are_used(backends: Backends) -> None:
    received = backends.send(build_message(samples.RewrittenMessage, from_email="<>"))

    assert received.mail_from == "<>"
    assert parse_email(received).get_all("Message-ID") == ["<own@x.test>"]


def test_undeliverable_emails_are_recorded_as_failed(backends: Backends) -> None:
    for attributes, code, cause in [
        ({"to": ["root"]}, "invalid_recipient", "to[0]"),
        ({"to": [], "cc": ["a@[127.0.0.1]"]}, "invalid_recipient", "cc[0]"),
        ({"bcc": [f"u{number}@example.com" for number in range(501)]}, "too_many_recipients", "501"),
        ({"from_email": "webmaster"}, "invalid_sender", "sender"),
        ({"extra_headers": {"From": "a@example.com, b@example.com"}}, "invalid_sender", "several"),
    ]:
        message = build_message(**attributes)
        backends.send_directly(message)
        backends.expect_failure(message, code, cause)
        backends.send(build_message())


def test_email_whose_content_cannot_be_kept_is_rejected(backends: Backends, caplog: pytest.LogCaptureFixture) -> None:
    for attributes, cause in [
        ({"attachments": [("a.bin", bytes(19_000_000))]}, "send links"),
        ({"extra_headers": {f"X-{number}": "a" * 60 for number in range(2000)}}, "headers are too large"),
        ({"kind": samples.RawMessage, "body": samples.SIGNED.replace(b"10", "€".encode())}, "signed"),
    ]:
        message = build_message(**attributes)
        caplog.clear()
        with pytest.raises(InvalidRequestError, match=cause):
            EmailBackend().send_messages([build_message(), message])
        assert EmailBackend(fail_silently=True).send_messages([message]) == 0
        assert "email_not_enqueued emails=1 error=InvalidRequestError" in caplog.text

    assert backends.connection.execute("SELECT count(*) FROM email_messages").fetchone() == (0,)


def test_batch_that_needs_several_statements_is_atomic(backends: Backends, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(email_backend, "MAX_MAIL_BYTES", 1)
    backends.connection.execute("ALTER TABLE email_messages ADD CHECK (parameters ->> 'subject' <> 'c')")
    messages = [build_message(subject=subject) for subject in "abc"]

    with pytest.raises(IntegrityError):
        EmailBackend().send_messages(messages)
    assert EmailBackend().send_messages(messages[:2]) == 2

    assert backends.connection.execute("SELECT count(*) FROM email_messages").fetchone() == (2,)


def test_unusable_recipient_does_not_stop_the_others(backends: Backends) -> None:
    message = build_message(to=["root", "ada@example.com"], bcc=["b@example.com", "a@[127.0.0.1]"])

    assert EmailBackend().send_messages([message]) == 1
    for (id_,) in backends.connection.execute("SELECT id FROM email_messages"):
        backends.delivery.deliver(id_)

    assert [each.rcpt_tos for each in backends.received] == [["ada@example.com", "b@example.com"]]
    failed = backends.connection.execute("""SELECT "to", bcc, error_code FROM email_messages WHERE status <> 'SENT'""")
    assert failed.fetchall() == [(["root"], ["a@[127.0.0.1]"], "invalid_recipient")]


def test_from_header_replaces_an_unusable_envelope_sender(backends: Backends, monkeypatch: pytest.MonkeyPatch) -> None:
    def send_from(address: str) -> Any:
        return backends.send(build_message(from_email=address, extra_headers={"From": "a@example.com"})).mail_from

    # Version 0.2 sends all of these.
    for address in ("webmaster@localhost", "root@localhost", "bounces", "b@example.com, c@example.com"):
        assert send_from(address) == "a@example.com"
    monkeypatch.setenv("OUTBOX_MAIL_SENDER_DOMAINS", "example.com")
    backends.configure_worker(sender_domains="example.com")
    assert send_from("b@other.example") == "a@example.com"


def test_anymail_templates_and_batches_are_rejected(backends: Backends) -> None:
    options = {
        "template_id": 7,
        "merge_global_data": {"a": 1},
        "merge_data": {},
        "merge_metadata": {},
        "merge_headers": {},
    }
    for name, value in options.items():
        with pytest.raises(InvalidRequestError) as raised:
            backends.send(build_message(**{name: value}))
        assert raised.value.field == name

    backends.send(build_message(tags=["orders"], **dict.fromkeys(options, type("UNSET", (), {}))))


def test_sender_domains_apply_to_every_sender(backends: Backends, monkeypatch: pytest.MonkeyPatch) -> None:
    backends.configure_worker(sender_domains="example.com")
    own = {"From": "desk@example.com", "Sender": "Office <office@Example.com>", "Return-Path": "<>"}
    messages = [build_message(from_email="a@other.example")]
    messages += [build_message(extra_headers={name: "a@other.example"}) for name in own]

    for message in messages:
        backends.expect_failure(message, "sender_not_allowed", "other.example")
    monkeypatch.setenv("OUTBOX_MAIL_SENDER_DOMAINS", "example.com")
    for message in messages[:2]:
        with pytest.raises(InvalidRequestError, match=r"^sender"):
            backends.send(message)
    assert backends.send(build_message(extra_headers=own)).mail_from == "shop@example.com"


def test_staging_keeps_email_and_bounces_from_customers(backends: Backends) -> None:
    backends.configure_worker(redirect_to="qa@staff.example", allowed_domains="staff.example")
    headers = {"From": "shop@example.com"} | dict.fromkeys(("To", "Cc", "Return-Path"), "a@customer.example")

    received = backends.send(build_message(from_email="a@customer.example", extra_headers=headers))

    assert received.mail_from == "ops@example.com"
    assert received.rcpt_tos == ["qa@staff.example"]
    assert b"customer.example" not in received.content
    assert (
        backends.send(build_message(from_email="b@staff.example", extra_headers=headers)).mail_from == "b@staff.example"
    )


def test_stored_content_cannot_replace_protected_headers(backends: Backends) -> None:
    for line in ("FROM: a@other.example", "From : a@other.example", "Subject: S", "X-A: =?utf-8?q?a=0D=0Ab?="):
        parameters = {"subject": "S", "content": f"Content-Type: text/plain\n{line}\n\ntext"}
        enqueue(backends.connection, to="ada@example.com", template=PRERENDERED, parameters=parameters)

        assert backends.deliver_pending()[:2] == ("FAILED", "invalid_content")


@pytest.mark.parametrize("lines", [0, 200_000])
def test_content_is_encrypted_if_there_is_a_key(
    backends: Backends, monkeypatch: pytest.MonkeyPatch, lines: int
) -> None:
    keys = f"first:{'A' * 43}="
    monkeypatch.setenv("OUTBOX_MAIL_PARAMETER_KEYS", keys)
    backends.configure_worker(parameter_keys=keys)

    EmailBackend().send_messages([build_message(subject="code 4711", body="code 4711" + "\na" * lines)])

    assert "code 4711" not in str(backends.connection.execute("SELECT * FROM email_messages").fetchall())
    assert backends.deliver_pending() == ("SENT", None, None)
    assert backends.received[0].content.count(b"code 4711") == 2
