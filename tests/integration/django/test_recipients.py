"""A name in a Django email stays a name."""

import re

from django.core.mail import EmailMessage
from django.test import override_settings

from outbox_mail import Recipient
from outbox_mail.django.convert import convert_email_message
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
