"""The interface that email providers implement, and the data classes that it uses."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol
from uuid import UUID

from outbox_mail.outbox.deliver.provider import Deadline, RecipientOutcome, RecipientState, SendResult

__all__ = [
    "ComposedEmail",
    "Deadline",
    "Provider",
    "ProviderCapabilities",
    "RecipientOutcome",
    "RecipientState",
    "SendResult",
]


@dataclass(frozen=True, slots=True, weakref_slot=True)
class ComposedEmail:
    """A fully rendered email that is ready to send.

    Composing the same outbox row with the same template always produces the same ``data`` and ``message_id``.
    """

    id: UUID
    """The id of the email's outbox row, from which idempotency tokens are derived."""
    message_id: str
    """The ``Message-ID`` header value, including angle brackets."""
    envelope_sender: str
    """The SMTP ``MAIL FROM`` address, with an ASCII domain and no display name. Empty for the null sender (``<>``)."""
    recipients: Sequence[str]
    """The addresses that the email still has to be sent to.

    They are unique, with ASCII domains and no display names.
    """
    data: bytes = field(repr=False)
    """The complete RFC 5322 message with CRLF line endings. It has no Bcc header and is not yet escaped for SMTP."""
    needs_smtputf8: bool = False
    """Whether the email requires SMTPUTF8 because an address in its headers has a non-ASCII local part.

    Bcc addresses are not in the headers, so they do not affect this flag.
    """
    template_snapshot_id: str | None = None
    """The id of the template snapshot that the email was rendered from, which is stored in its outbox row."""
    redacted_parameters: Mapping[str, Any] | None = field(default=None, repr=False, compare=False)
    """The template parameters to keep in the database after the email is sent, or None to keep all of them."""
    secrets: Sequence[Any] = field(default=(), repr=False, compare=False)
    """The values of the sensitive parameters, which are removed from the provider's response."""
    tags: Sequence[str] = field(default=(), repr=False)
    """The message's tags, which a provider forwards only if it is configured to."""
    tracking: bool | None = None
    """Whether the provider should track opens and clicks, or None to use the provider account's setting."""
    has_secret_body: bool = field(default=False, compare=False)
    """Whether every MIME part is as sensitive as ``secrets``."""
    tracking_is_optional: bool = False
    """Whether a provider that cannot apply ``tracking`` sends the email anyway, as an account's own does."""
    is_urgent: bool = field(default=False, compare=False)
    """Whether the email has high priority."""
    is_optional: bool = field(default=False, compare=False)
    """Whether the email has a category, bulk priority or a ``List-Unsubscribe`` header."""
    outcome_details: Mapping[str, str] | None = field(default=None, repr=False, compare=False)
    """The values that the outbox stores with the outcome of each accepted recipient. Providers ignore them."""
    visible_subject: str | None = field(default=None, repr=False, compare=False)
    """The subject that the outbox stores, or None if it is sensitive. Providers ignore it."""

    @property
    def domains(self) -> Sequence[str]:
        """The lowercase domain of each recipient."""
        return [address.rpartition("@")[2].lower() for address in self.recipients]


@dataclass(frozen=True, slots=True, kw_only=True)
class ProviderCapabilities:
    """A provider's documented features and limits, which ``check_and_send()`` enforces before sending.

    The defaults describe a typical SMTP server.
    """

    idempotency_seconds: float = 0
    """How long the provider recognises and ignores a resend of the same email, or 0 if it does not deduplicate."""
    batch: int = 1
    """The maximum number of emails that the provider's API accepts per request.

    This is informational, because emails are always sent one at a time.
    """
    raw: bool = True
    """Whether the provider accepts the raw MIME message, including DKIM signatures.

    If False, the provider builds its own message from the subject, bodies and attachments.
    """
    keeps_message_id: bool = True
    """Whether the provider preserves ``Message-ID``."""
    attachments: bool = True
    empty_attachments: bool = True
    """Whether an attachment may have zero bytes."""
    inline_images: bool = True
    multiple_reply_to: bool = True
    """Whether an email may have more than one Reply-To address."""
    headers: bool = True
    """Whether custom headers are supported."""
    refused_headers: frozenset[str] = frozenset()
    """Lowercase names of custom headers that the provider rejects."""
    hidden_only: bool = True
    """Whether an email may have only Bcc recipients."""
    utf8_addresses: bool = True
    """Whether the provider may be given addresses with non-ASCII characters before the @ (RFC 6531)."""
    recipient_outcomes: bool = False
    """Whether the provider reports an outcome per recipient rather than one for the whole email."""
    max_recipients: int | None = None
    max_bytes: int | None = None
    """The size limit for the composed email. Base64 makes attachments a third larger than their files."""


class Provider(Protocol):
    """The interface of a service that sends composed emails.

    Each process creates one instance, which all of its threads share. ``check_and_send()`` checks an email against
    ``capabilities`` before it calls ``send()``.
    """

    name: str
    """A short, stable name such as ``smtp``, which is stored in the outbox table and used as a metric label."""
    capabilities: ProviderCapabilities

    def send(self, mail: ComposedEmail, deadline: Deadline) -> SendResult:
        """Send ``mail`` before ``deadline`` and return each recipient's outcome.

        Raises ``ProviderError`` if the whole email was rejected, or if the outcome is unknown because the connection
        was lost after all data was sent.
        """
        ...

    def close(self) -> None:
        """Close pooled connections. Safe to call twice; ``send`` may be called again afterwards."""
        ...
