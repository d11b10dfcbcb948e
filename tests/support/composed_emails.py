"""Composes an email from a sample row."""

from typing import Any, Final

from outbox_mail.mail.compose import RenderedContent, compose
from outbox_mail.mail.providers.base import ComposedEmail
from outbox_mail.testing.sample_rows import build_claimed_message

CONTENT: Final = RenderedContent("Order 42", "Hello\n", None)


def compose_email(
    content: RenderedContent = CONTENT, default_sender: str = "Shop <shop@x.test>", **row: Any
) -> ComposedEmail:
    return compose(
        build_claimed_message(**row), content, (), default_sender=default_sender, message_id_domain="mail.x.test"
    )
