"""Convert Django's ``EmailMessage`` to an outbox message with the same envelope, headers and MIME parts.

As in Django's SMTP backend, ``from_email`` and ``recipients()`` give the envelope, and ``message()`` gives the rest.
"""

from __future__ import annotations

from collections import Counter
from contextlib import suppress
from copy import copy
from typing import Any, Final

from django.conf import global_settings
from django.core.mail import EmailMessage

from outbox_mail.constants import (
    MAX_ATTACHMENT_BYTES,
    MAX_HEAD_BYTES,
    MAX_MAIL_BYTES,
    MAX_RECIPIENTS,
    MAX_SUBJECT_CHARS,
)
from outbox_mail.django.addresses import convert_envelope_address
from outbox_mail.django.anymail import read_anymail_options
from outbox_mail.django.mime import SerializedEmail, is_7bit, serialize_email
from outbox_mail.errors import InvalidRequestError
from outbox_mail.mail.attachments.reference import Attachment
from outbox_mail.mail.headers.encoded_words import encode_words
from outbox_mail.mail.headers.fields import (
    MAX_HEADERS,
    REPLACEABLE_HEADERS,
    WORKER_HEADERS,
    HeaderError,
    is_message_id,
    normalize_headers,
)
from outbox_mail.mail.prerendered.addresses import ConvertedAddress, convert_address, parse_address_header
from outbox_mail.mail.prerendered.mime import decode_header_text
from outbox_mail.mail.request import MessageRequest
from outbox_mail.mail.secrets.keys import load_producer_keys
from outbox_mail.mail.sender_domains import get_producer_sender_domains
from outbox_mail.mail.templates.names import PRERENDERED, PRERENDERED_READABLE

ROW_BYTES: Final = 900_000
"""The size above which content goes to the attachment store, if there is one."""

_ADDRESS_HEADERS: Final = frozenset({"from", "to", "cc", "reply-to"})
_PLACEHOLDER_SENDERS: Final = frozenset({global_settings.DEFAULT_FROM_EMAIL, global_settings.SERVER_EMAIL})
"""Django's default senders, which are at localhost. Most servers reject them."""


def convert_email_message(message: EmailMessage, store: str | None, *, sensitive: bool = True) -> MessageRequest:
    """Convert a Django email to a request for ``build_email_rows()``. Large content is written to ``store``, if given.

    ``sensitive`` content is hidden from operators, encrypted if there is a key, and removed once the email is sent.

    Raises ``InvalidRequestError`` if the content cannot be stored or the sender domain is not allowed, or if the email
    has too many recipients, an unsupported Anymail attribute or an address that Django would also reject. Raises
    ``AttachmentError`` if the attachment store is not writable. Django's own errors, such as ``BadHeaderError``,
    propagate. An email with any other problem is still converted, and the worker later records the failure.
    """
    anymail = read_anymail_options(message)
    message = _normalize_extra_headers(message)
    mail = serialize_email(message)
    parameters: dict[str, Any] = {"subject": _read_subject(message, mail)}
    request = MessageRequest(template=PRERENDERED if sensitive else PRERENDERED_READABLE, parameters=parameters, to=[])
    request["sender"], envelope_sender = _read_senders(message, mail)
    if anymail.envelope_sender is not None:
        envelope_sender = anymail.envelope_sender
    if envelope_sender is not None:
        parameters["envelope_sender"] = envelope_sender
    if anymail.disables_tracking:
        parameters["tracking"] = "off"
    if anymail.tags is not None:
        request["tags"] = anymail.tags
    if anymail.send_at is not None:
        request["send_at"] = anymail.send_at
    replaced = _add_recipients(request, message, mail)
    replaced |= {name for name in ("date", "message-id") if _is_customized(message, name)}
    if "message-id" in replaced and is_message_id(id_ := f"<{mail.get_header('message-id').strip('<>')}>"):
        parameters["message_id"] = id_
        replaced.remove("message-id")
    request["headers"], head = _split_headers(mail, replaced)
    content = b"%b\n%b" % (head, mail.body)
    _validate_content(head, content)
    if store is not None and len(content) > ROW_BYTES:
        request["attachments"] = _store_content(content, store)
    else:
        parameters["content"] = content.decode("ascii")
    if sensitive and load_producer_keys() is not None:
        # The content may contain secrets, such as a password reset link.
        request["sensitive"] = [name for name in ("subject", "content") if name in parameters]
    return request


def _normalize_extra_headers(message: EmailMessage) -> EmailMessage:
    """Omit headers set to None, and capitalize the address headers, which Django looks up case-sensitively."""
    headers = {
        name.title() if name.lower() in _ADDRESS_HEADERS else name: value
        for name, value in message.extra_headers.items()
        if value is not None
    }
    if headers.keys() != message.extra_headers.keys():
        message = copy(message)
        message.extra_headers = headers
    return message


def _is_customized(message: EmailMessage, header: str) -> bool:
    """Return whether the application may have overridden a header that Django normally generates."""
    overridden = getattr(message.message, "__func__", None) is not EmailMessage.message
    return overridden or any(name.lower() == header for name in message.extra_headers)


def _read_subject(message: EmailMessage, mail: SerializedEmail) -> str:
    subject = decode_header_text(
        mail.get_header("subject") if _is_customized(message, "subject") else str(message.subject)
    )
    # The subject of an error report is a log message, which can have any length.
    return subject if len(subject) <= MAX_SUBJECT_CHARS else f"{subject[: MAX_SUBJECT_CHARS - 1]}…"


def _read_addresses(message: EmailMessage, mail: SerializedEmail, header: str, given: Any) -> list[ConvertedAddress]:
    if _is_customized(message, header):
        return parse_address_header(mail.get_header(header))
    # Prefer the original values, because Django's encoding damages some internationalized addresses.
    return [convert_address(address) for address in given if address]


def _read_senders(message: EmailMessage, mail: SerializedEmail) -> tuple[str, str | None]:
    """Return the From address and the envelope sender, which is None if it is the same address or is unusable."""
    authors = _read_addresses(message, mail, "from", [message.from_email])
    addresses = [author.envelope for author in authors]
    envelope: str | None
    if message.from_email in {"", "<>"}:
        envelope = ""
    elif _is_customized(message, "from"):
        given = convert_address(message.from_email)
        envelope = None if given.error or given.envelope in _PLACEHOLDER_SENDERS else given.envelope
    else:
        envelope = convert_envelope_address("from_email", message.from_email).envelope
    domains = get_producer_sender_domains()
    if domains is not None and not all(map(domains.is_allowed, addresses)):
        raise InvalidRequestError(
            "sender",
            "the domain of from_email or the From header is not an allowed From domain",
            f"Use one of {', '.join(sorted(domains.allowed))}",
        )
    return ", ".join(author.text for author in authors), None if addresses == [envelope] else envelope


def _add_recipients(request: MessageRequest, message: EmailMessage, mail: SerializedEmail) -> set[str]:
    """Set the recipients and Reply-To, and return the names of the address headers that must be kept verbatim.

    The recipients come from ``recipients()``. A recipient that is not in the To or Cc header is stored in ``bcc``.
    """
    recipients = _read_envelope_recipients(message)
    to = _read_addresses(message, mail, "to", message.to)
    cc = _read_addresses(message, mail, "cc", message.cc)
    reply_to = _read_addresses(message, mail, "reply-to", message.reply_to)
    envelope, shown = {each.envelope for each in recipients}, {each.envelope for each in (*to, *cc)}
    stored_to = [each for each in to if each.envelope in envelope]
    stored_cc = [each for each in cc if each.envelope in envelope]
    stored_bcc = [each for each in recipients if each.envelope not in shown]
    _validate_recipient_count([stored_to, stored_cc, stored_bcc])
    request["to"] = [each.text for each in stored_to]
    request["cc"] = [each.text for each in stored_cc]
    request["bcc"] = [each.text for each in stored_bcc]
    request["reply_to"] = [each.text for each in reply_to if each.error is None]
    differs = {
        "to": any(each.envelope not in envelope for each in to),
        "cc": any(each.envelope not in envelope for each in cc),
        "reply-to": any(each.error for each in reply_to),
    }
    return {name for name, different in differs.items() if different}


def _read_envelope_recipients(message: EmailMessage) -> list[ConvertedAddress]:
    """Convert the addresses of ``recipients()``. An error names the field that the address came from."""
    fields = {
        str(value): f"{name}[{index}]"
        for name in ("bcc", "cc", "to")
        for index, value in enumerate(getattr(message, name))
    }
    return [
        convert_envelope_address(fields.get(str(value), f"recipients()[{index}]"), value)
        for index, value in enumerate(message.recipients())
    ]


def _validate_recipient_count(columns: list[list[ConvertedAddress]]) -> None:
    """Refuse what the worker would refuse: too many addresses in one column, or too many distinct ones in all."""
    count = 0
    distinct: set[str] = set()
    for column in columns:
        # Unusable addresses go to a separate message.
        usable = [each.envelope for each in column if each.error is None]
        distinct.update(usable)
        count = max(count, len(usable), len(distinct))
    if count > MAX_RECIPIENTS:
        raise InvalidRequestError(
            "to",
            f"too many recipients ({count})",
            f"Use at most {MAX_RECIPIENTS} recipients in to, cc and bcc together, or send one email per recipient",
        )


def _split_headers(mail: SerializedEmail, replaced: set[str]) -> tuple[dict[str, str], bytes]:
    """Split the headers into a dict for the ``headers`` column and the remaining headers, serialized as bytes.

    Headers that the worker normally generates are dropped, except for those that the application overrode, which are
    named in ``replaced``.
    """
    counts = Counter(name.lower() for name, _ in mail.headers)
    pending = set(replaced)
    column: dict[str, str] = {}
    lines = []
    for name, value in mail.headers:
        key = name.lower()
        if key in WORKER_HEADERS or (key in REPLACEABLE_HEADERS and not (key in pending and value)):
            continue
        # Django 4.2 writes an overridden address header twice.
        pending.discard(key)
        if counts[key] == 1 and len(column) < MAX_HEADERS:
            with suppress(HeaderError):
                column |= normalize_headers({name: decode_header_text(value)})
                continue
        encoded = value if value.isascii() else "\n ".join(encode_words(decode_header_text(value), len(name) + 2))
        lines.append(f"{name}: {encoded}\n")
    return column, "".join(lines).encode()


def _validate_content(head: bytes, content: bytes) -> None:
    if len(content) > MAX_MAIL_BYTES:
        raise InvalidRequestError(
            "content",
            f"the email is too large ({len(content)} bytes after encoding)",
            f"Reduce it to {MAX_MAIL_BYTES} bytes, or send links instead of attachments",
        )
    if len(head) >= MAX_HEAD_BYTES:
        raise InvalidRequestError(
            "headers", f"the headers are too large ({len(head)} bytes)", f"Use less than {MAX_HEAD_BYTES} bytes"
        )
    if not is_7bit(content):
        raise InvalidRequestError(
            "content",
            "a signed part or a header has NUL or 8-bit characters that cannot be re-encoded",
            "Remove them, or encode the part as base64 before signing it",
        )


def _store_content(content: bytes, store: str) -> list[Attachment]:
    # Split the content, because the worker's per-file limit is lower than its per-email limit.
    return [
        Attachment.from_bytes(content[start : start + MAX_ATTACHMENT_BYTES], filename="mail.mime", store=store)
        for start in range(0, len(content), MAX_ATTACHMENT_BYTES)
    ]
