"""Sample composed emails for provider tests."""

from uuid import UUID, uuid4

from outbox_mail.mail.providers.base import ComposedEmail


def build_composed_email(
    *recipients: str,
    sender: str = "shop@example.com",
    body: bytes = b"Hello.\r\n",
    id: UUID | None = None,  # noqa: A002 - matches the column name
    needs_smtputf8: bool = False,
) -> ComposedEmail:
    """Build a minimal valid email. By default it has a random id and is addressed to ``someone@example.com``."""
    id = id or uuid4()  # noqa: A001
    message_id = f"<{id}@shop.example.com>"
    header = f"From: {sender}\r\nTo: undisclosed-recipients:;\r\nSubject: A mail\r\nMessage-ID: {message_id}\r\n\r\n"
    return ComposedEmail(
        id=id,
        message_id=message_id,
        envelope_sender=sender,
        recipients=recipients or ("someone@example.com",),
        data=header.encode() + body,
        needs_smtputf8=needs_smtputf8,
    )
