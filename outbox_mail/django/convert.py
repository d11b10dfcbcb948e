"""Convert Django's ``EmailMessage`` to an outbox message with the same envelope, headers and MIME parts.

As in Django's SMTP backend, ``from_email`` and ``recipients()`` give the envelope, and ``message()`` gives the rest.
"""

import inspect
from annotationlib import Format
from copy import copy
from email import policy
from email.errors import MessageError
from typing import Any, Final

from django.conf import global_settings
from django.core.mail import EmailMessage
from django.core.mail.backends import smtp

from outbox_mail.django.anymail import read_anymail_options
from outbox_mail.errors import InvalidRequestError
from outbox_mail.mail.headers.decoding import decode_header_text
from outbox_mail.mail.headers.fields import is_unsendable_thread_header, tidy_thread_header
from outbox_mail.mail.prerendered.addresses import ConvertedAddress, convert_address, parse_address_header
from outbox_mail.mail.prerendered.mime import SerializedEmail, parse_serialized_email
from outbox_mail.mail.prerendered.request import FinishedEmail, build_request, validate_sender_domains
from outbox_mail.mail.request import MessageRequest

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
    mail = _serialize_email(message)
    sender, envelope_sender = _read_senders(message, mail)
    if anymail.envelope_sender is not None:
        envelope_sender = anymail.envelope_sender
    email = FinishedEmail(
        serialized=mail,
        subject=_read_subject(message, mail),
        sender=sender,
        envelope_sender=envelope_sender,
        recipients=_read_envelope_recipients(message),
        to=_read_addresses(message, mail, "to", message.to),
        cc=_read_addresses(message, mail, "cc", message.cc),
        reply_to=_read_addresses(message, mail, "reply-to", message.reply_to),
        kept_headers={name for name in ("date", "message-id") if _is_customized(message, name)},
        disables_tracking=anymail.disables_tracking,
    )
    request = build_request(email, store, sensitive=sensitive)
    if anymail.tags is not None:
        request["tags"] = anymail.tags
    if anymail.send_at is not None:
        request["send_at"] = anymail.send_at
    return request


def _normalize_extra_headers(message: EmailMessage) -> EmailMessage:
    """Omit headers set to None, and capitalize the address headers, which Django looks up case-sensitively.

    In-Reply-To and References are tidied if they cannot be sent. That includes folded ones, which Django refuses.
    """
    headers = {}
    for name, value in message.extra_headers.items():
        if value is None:
            continue
        if not is_unsendable_thread_header(name, str(value)):
            headers[name.title() if name.lower() in _ADDRESS_HEADERS else name] = value
        elif ids := tidy_thread_header(value):
            headers[name] = ids
    if headers != message.extra_headers:
        message = copy(message)
        message.extra_headers = headers
    return message


def _serialize_email(message: EmailMessage) -> SerializedEmail:
    """Serialize the email as Django's SMTP backend does."""
    # A subclass may override message() without the policy argument.
    takes_policy = inspect.signature(message.message, annotation_format=Format.FORWARDREF).parameters
    options: dict[str, Any] = {"policy": policy.SMTP} if takes_policy else {}
    return parse_serialized_email(message.message(**options).as_bytes())


def _is_customized(message: EmailMessage, header: str) -> bool:
    """Return whether the application may have overridden a header that Django normally generates."""
    overridden = getattr(message.message, "__func__", None) is not EmailMessage.message
    return overridden or any(name.lower() == header for name in message.extra_headers)


def _read_subject(message: EmailMessage, mail: SerializedEmail) -> str:
    if _is_customized(message, "subject"):
        return decode_header_text(mail.get_header("subject"))
    return decode_header_text(str(message.subject))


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
        envelope = _convert_envelope_address("from_email", message.from_email).envelope
    validate_sender_domains(addresses, "sender", "from_email or the From header")
    return ", ".join(author.text for author in authors), None if addresses == [envelope] else envelope


def _read_envelope_recipients(message: EmailMessage) -> list[ConvertedAddress]:
    """Convert the addresses of ``recipients()``. An error names the field that the address came from."""
    fields = {
        str(value): f"{name}[{index}]"
        for name in ("bcc", "cc", "to")
        for index, value in enumerate(getattr(message, name))
    }
    return [
        _convert_envelope_address(fields.get(str(value), f"recipients()[{index}]"), value)
        for index, value in enumerate(message.recipients())
    ]


def _convert_envelope_address(field: str, value: object) -> ConvertedAddress:
    """Parse an SMTP envelope address. Raises ``InvalidRequestError`` only if Django would also reject it."""
    address = convert_address(value)
    if address.error is not None and not _is_accepted_by_django(value):
        raise InvalidRequestError(field, address.error.problem, address.error.advice)
    return address


def _is_accepted_by_django(value: Any) -> bool:
    # Skip the constructor, which needs SMTP settings.
    backend: Any = object.__new__(smtp.EmailBackend)
    try:
        backend.prep_address(value)
    except ValueError, MessageError:
        return False
    return True
