"""A name in a Django email stays a name, and an unusual address affects no other recipient."""

import re
from email.headerregistry import Address

import pytest
from django.core.mail import EmailMessage, send_mass_mail
from django.test import override_settings

from outbox_mail import Recipient, enqueue
from outbox_mail.django import EmailBackend
from outbox_mail.django.convert import convert_email_message
from tests.support.django_messages import RewrittenMessage, build_message
from tests.support.guides import read_section
from tests.support.odd_names import generate_odd_names
from tests.support.smtp_backends import Backends, parse_email

ADDRESS = "ada@example.com"


def test_any_name_is_converted_to_one_recipient(backends: Backends) -> None:
    for name in generate_odd_names(40):
        recipient = Recipient(name=name, address=ADDRESS)
        message = EmailMessage("Hi", "Hello", "shop@example.com", [recipient])

        request = convert_email_message(message, None)

        assert request["to"] == [str(recipient)]
        assert request["cc"] == []
        assert request["bcc"] == []


def test_recipient_works_as_sender_and_reply_address(backends: Backends) -> None:
    customer = Recipient(name="eve@evil.example,\nAyşe", address=ADDRESS)
    shop = Recipient(name="Shop, Inc.", address="shop@example.com")

    received = backends.send(EmailMessage("Hi", "Hello", shop, [customer], reply_to=[customer]))

    assert received.rcpt_tos == [ADDRESS]
    assert received.mail_from == "shop@example.com"
    [reply_to] = parse_email(received)["Reply-To"].addresses
    assert reply_to.display_name == "eve@evil.example, Ayşe"


def test_guide_addresses_a_customer_by_name(backends: Backends) -> None:
    section = read_section("use-with-django", "Address customers by name")
    [snippet] = re.findall(r"```python\n(.*?)```", section, re.DOTALL)

    with override_settings(EMAIL_BACKEND="outbox_mail.django.EmailBackend"):
        exec(snippet, {"name": "Eve <eve@evil.example>,", "email": ADDRESS})
    backends.deliver_pending()

    [received] = backends.received
    assert received.rcpt_tos == [ADDRESS]


def test_pair_without_a_name_shows_only_the_address(backends: Backends) -> None:
    received = backends.send(EmailMessage("Hi", "Hello", "shop@example.com", [(None, ADDRESS)]))

    assert parse_email(received)["To"] == ADDRESS


def deliver_all(backends: Backends) -> list[tuple[list[str], str]]:
    for (id_,) in backends.connection.execute("SELECT id FROM email_messages ORDER BY id").fetchall():
        backends.delivery.deliver(id_)
    return backends.connection.execute('SELECT "to", status FROM email_messages ORDER BY id').fetchall()


@pytest.mark.parametrize(
    ("address", "status"),
    [
        pytest.param("josé@example.com", "SENT", marks=pytest.mark.quick),
        ("josé@", "FAILED"),
        ("ayse@", "FAILED"),
        pytest.param(f"a@{'é' * 70}.example", "FAILED", id="long domain"),
        ("a@example.com\nBcc: eve@evil.example", "FAILED"),
    ],
)
def test_one_address_does_not_stop_a_mass_mail(backends: Backends, address: str, status: str) -> None:
    emails = [("Hi", "Hello", "shop@example.com", [to]) for to in (ADDRESS, address, "bo@example.com")]

    assert send_mass_mail(emails, connection=EmailBackend()) == 3

    assert deliver_all(backends) == [([ADDRESS], "SENT"), ([address], status), (["bo@example.com"], "SENT")]


def test_non_ascii_mailbox_works_in_every_address_header(backends: Backends) -> None:
    jose = "josé@example.com"
    for message in (
        build_message(from_email=jose, cc=[jose], reply_to=[jose]),
        build_message(reply_to=["josé"]),
        build_message(reply_to=["A\nB <j@x.example>"]),
        build_message(reply_to=["j@x.example\u2028"]),
        build_message(extra_headers={"Sender": jose, "To": f"Team: {jose}, {ADDRESS};"}),
        build_message(attachments=[("a.eml", build_message(from_email=jose, to=[jose]), "message/rfc822")]),
    ):
        assert ADDRESS in backends.send(message).rcpt_tos

    assert parse_email(backends.send(build_message(RewrittenMessage, to=[jose])))["To"].addresses[0].domain


def test_address_object_works_wherever_an_address_does(backends: Backends) -> None:
    shop, ada = Address("Shop, Inc.", "shop", "example.com"), Address("Ayşe <3", addr_spec=ADDRESS)

    from_django = backends.send(EmailMessage("Hi", "Hello", shop, [ada], cc=[ada], bcc=[ada], reply_to=[shop]))
    enqueue(backends.connection, sender=shop, to=ada, cc=[ada], bcc=ada, reply_to=shop, subject="Hi", text="Hello")
    backends.deliver_pending()

    for received in (from_django, backends.received.pop()):
        mail = parse_email(received)
        assert [mail[name].addresses for name in ("From", "To", "Reply-To")] == [(shop,), (ada,), (shop,)]


@pytest.mark.parametrize("field", ["to", "cc", "bcc"])
def test_malformed_address_adds_no_recipient(backends: Backends, field: str) -> None:
    malformed = ["a@example.com, b@example.com", "a@example.com\nRCPT TO:<b@example.com>"]

    EmailBackend().send_messages([build_message(**{"to": [], field: [ADDRESS, *malformed]})])

    assert [status for _, status in deliver_all(backends)] == ["SENT", "FAILED"]
    assert [each.rcpt_tos for each in backends.received] == [[ADDRESS]]
