"""Whatever Django's SMTP backend sends, the outbox sends alike or records as FAILED."""

from typing import Any

import pytest
from django.db import IntegrityError

from outbox_mail import enqueue
from outbox_mail.django import EmailBackend, email_backend
from outbox_mail.errors import InvalidRequestError
from outbox_mail.mail.templates.names import PRERENDERED
from tests.support import django_messages as samples
from tests.support.django_messages import build_message
from tests.support.smtp_backends import Backends, parse_email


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
        ({"from_email": "webmaster"}, "invalid_sender", "sender"),
        ({"extra_headers": {"From": "a@example.com, b@example.com"}}, "invalid_sender", "several"),
    ]:
        message = build_message(**attributes)
        backends.send_directly(message)
        backends.expect_failure(message, code, cause)
        backends.send(build_message())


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


def test_djangos_default_sender_is_replaced_with_the_configured_one(backends: Backends) -> None:
    received = backends.send(build_message(from_email="webmaster@localhost"))

    assert received.mail_from == parse_email(received)["From"] == "ops@example.com"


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
