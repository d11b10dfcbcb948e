"""Splits a composed email into its addresses, bodies and attachments, for APIs that do not accept raw MIME.

The same email always produces the same parts in the same order.
"""

from __future__ import annotations

import re
from binascii import a2b_base64, a2b_qp
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from email import message_from_bytes, policy
from email.message import Message
from email.utils import collapse_rfc2231_value, getaddresses
from typing import Final, NamedTuple

from outbox_mail.errors import ProviderError
from outbox_mail.mail.addresses.mailbox import SPECIALS, quote_string
from outbox_mail.mail.headers.encoded_words import ENCODED_WORD, decode_words
from outbox_mail.mail.providers.base import ComposedEmail

_FOLD: Final = re.compile(r"\r?\n")
_TOKEN: Final = re.compile(r"[A-Za-z0-9!#$%&'*+^_`{|}~.-]+")
_CALENDAR: Final = "text/calendar"
_STANDARD_HEADERS: Final = frozenset(
    {"from", "to", "cc", "bcc", "reply-to", "subject", "date", "message-id", "mime-version", "dkim-signature"}
)
"""Headers that have their own field in ``EmailParts`` or that the provider generates."""


class Contact(NamedTuple):
    """A display name and email address, parsed from a header such as From or To."""

    name: str
    address: str

    @property
    def name_needs_quoting(self) -> bool:
        """Whether the display name contains special characters, such as commas, that RFC 5322 requires to be quoted."""
        return SPECIALS.search(self.name) is not None

    @property
    def has_specials(self) -> bool:
        """An alias of ``name_needs_quoting``, for compatibility with 0.2."""
        return self.name_needs_quoting

    def __str__(self) -> str:
        """Return the contact as ``Ayşe <ayse@example.com>``.

        The name is quoted if RFC 5322 requires it, and non-ASCII characters are left unencoded.
        """
        if not self.name:
            return self.address
        name = quote_string(self.name) if self.name_needs_quoting else self.name
        return f"{name} <{self.address}>"


@dataclass(frozen=True, slots=True)
class AttachedFile:
    """A file attached to an email. For an inline image, ``content_id`` is its Content-ID without angle brackets."""

    filename: str
    content_type: str
    """The content type with parameters, such as ``text/calendar; charset=utf-8; method=REQUEST``."""
    data: bytes = field(repr=False)
    content_id: str | None = None

    @property
    def media_type(self) -> str:
        """The content type without its parameters, such as ``text/calendar``."""
        return self.content_type.partition(";")[0]


@dataclass(frozen=True, slots=True)
class EmailParts:
    """An email split into addresses, headers, bodies and attachments.

    ``to``, ``cc`` and ``bcc`` contain only the recipients that the email still has to be sent to, so a retry creates
    no duplicates. Any recipient that is not in the To or Cc header is placed in ``bcc``.
    """

    sender: Contact
    to: tuple[Contact, ...]
    cc: tuple[Contact, ...]
    bcc: tuple[Contact, ...]
    reply_to: tuple[Contact, ...]
    subject: str
    message_id: str
    """The ``Message-ID`` header value, including angle brackets."""
    headers: tuple[tuple[str, str], ...]
    """The custom headers as decoded ``(name, value)`` pairs, in their original order."""
    text: str | None = field(repr=False)
    html: str | None = field(repr=False)
    files: tuple[AttachedFile, ...]
    invitation: AttachedFile | None = None
    """The calendar attachment that is a meeting invitation or cancellation, if any. It is also listed in ``files``."""
    is_signed: bool = False
    """Whether the email has an S/MIME or PGP signature, which is valid only for the original MIME structure."""


def split_email(mail: ComposedEmail) -> EmailParts:
    """Parse a composed email into its addresses, headers, bodies and attachments.

    Raises a permanent ``ProviderError`` (``mail_unreadable``) unless the email has exactly one From address.
    """
    message, _ = _parse_headers(mail.data, 0, len(mail.data))
    senders = _parse_contacts(message, "from")
    if len(senders) != 1:
        raise ProviderError(
            "mail_unreadable",
            "sender: the composed email must have exactly one From address. Set the sender to a single valid address",
        )
    pending = dict.fromkeys(mail.recipients)
    to = _pop_pending_recipients(_parse_contacts(message, "to"), pending)
    cc = _pop_pending_recipients(_parse_contacts(message, "cc"), pending)
    text, html, files = extract_bodies_and_attachments(mail.data)
    return EmailParts(
        sender=senders[0],
        to=to,
        cc=cc,
        bcc=tuple(Contact("", address) for address in pending),
        reply_to=tuple(_parse_contacts(message, "reply-to")),
        subject=_read_header(message, "subject"),
        message_id=mail.message_id,
        headers=tuple(
            (name, _decode_header(str(value)))
            for name, value in message.items()
            if name.lower() not in _STANDARD_HEADERS and not name.lower().startswith("content-")
        ),
        text=text,
        html=html,
        files=files,
        invitation=next((file for file in files if _is_invitation(file.content_type)), None),
        is_signed=message.get_content_type() == "multipart/signed",
    )


def iter_user_supplied_header_values(mail: ComposedEmail) -> Iterator[str]:
    """Yield the subject, display names, custom header values and file names, without decoding any body."""
    message, _ = _parse_headers(mail.data, 0, len(mail.data))
    for name, value in message.items():
        if name.lower() == "subject" or name.lower() not in _STANDARD_HEADERS:
            yield from (str(value), _decode_header(str(value)))
    for name in ("from", "to", "cc", "reply-to"):
        yield from (contact.name for contact in _parse_contacts(message, name))
    for headers, _body in _iter_leaf_parts(mail.data, 0, len(mail.data)):
        yield headers.get_filename("")


def _pop_pending_recipients(contacts: list[Contact], pending: dict[str, None]) -> tuple[Contact, ...]:
    matched = []
    for contact in contacts:
        if contact.address in pending:
            del pending[contact.address]
            matched.append(contact)
    return tuple(matched)


def _parse_contacts(message: Message, name: str) -> list[Contact]:
    values = [_FOLD.sub("", str(value)) for value in message.get_all(name, [])]
    return [
        Contact(_decode_header(display_name), address)
        for display_name, address in getaddresses(values)
        if "@" in address
    ]


def _read_header(message: Message, name: str) -> str:
    return _decode_header(str(message.get(name, "")))


def _decode_header(value: str) -> str:
    value = _FOLD.sub("", value)
    if not ENCODED_WORD.search(value):
        return value
    try:
        return decode_words(value)
    except ValueError:
        return value


def extract_bodies_and_attachments(data: bytes) -> tuple[str | None, str | None, tuple[AttachedFile, ...]]:
    """Return the text body, the HTML body and the attachments of a MIME entity with CRLF line endings."""
    texts: dict[str, str] = {}
    files = []
    calendars = []
    for headers, body in _iter_leaf_parts(data, 0, len(data)):
        kind, disposition = headers.get_content_type(), headers.get_content_disposition()
        is_body = disposition is None or (disposition == "inline" and headers.get_filename() is None)
        if is_body and kind in {"text/plain", "text/html"} and kind not in texts:
            texts[kind] = _decode_text(headers, _decode_body(headers, body)).replace("\r\n", "\n")
        elif disposition != "attachment" and kind == _CALENDAR:
            calendars.append(_build_attachment(headers, _decode_body(headers, body), "invite.ics"))
        else:
            files.append(_build_attachment(headers, _decode_body(headers, body)))
    return texts.get("text/plain"), texts.get("text/html"), _add_calendar_attachments(files, calendars)


def _decode_text(headers: Message, data: bytes) -> str:
    try:
        return data.decode(headers.get_content_charset("utf-8"), "replace")
    except LookupError:
        return data.decode("utf-8", "replace")


def _add_calendar_attachments(files: list[AttachedFile], calendars: list[AttachedFile]) -> tuple[AttachedFile, ...]:
    """Return the attachments with the email's inline ``text/calendar`` parts added.

    A calendar that is already attached is not added again. Instead, the attachment is given the content type of the
    inline part, which includes the ``method`` parameter.
    """
    for calendar in calendars:
        attached = next((index for index, file in enumerate(files) if file.data == calendar.data), None)
        if attached is None:
            files.append(calendar)
        else:
            files[attached] = replace(files[attached], content_type=calendar.content_type)
    return tuple(files)


def _is_invitation(content_type: str) -> bool:
    kind, *parameters = content_type.lower().split(";")
    return kind == _CALENDAR and any(parameter.strip().startswith("method=") for parameter in parameters)


def _iter_leaf_parts(data: bytes, start: int, end: int) -> Iterator[tuple[Message, memoryview]]:
    """Yield the headers and encoded body of each MIME part that is not a multipart container.

    Only the headers are parsed with the ``email`` package, because parsing a whole email with it takes about ten
    times the email's size in memory.
    """
    headers, body = _parse_headers(data, start, end)
    boundary = headers.get_boundary() if headers.get_content_maintype() == "multipart" else None
    if boundary is None:
        yield headers, memoryview(data)[body:end]
        return
    delimiter = b"\r\n--%b" % boundary.encode()
    # The blank line after the headers may be part of the first delimiter.
    delimiter_start = data.find(delimiter, body - 2, end)
    while delimiter_start >= 0 and not data.startswith(b"--", delimiter_start + len(delimiter)):
        part_start = data.find(b"\r\n", delimiter_start + len(delimiter), end) + 2
        if part_start < delimiter_start:
            return  # The data ends with an opening delimiter.
        part_end = data.find(delimiter, part_start, end)
        yield from _iter_leaf_parts(data, part_start, end if part_end < 0 else part_end)
        delimiter_start = part_end


def _parse_headers(data: bytes, start: int, end: int) -> tuple[Message, int]:
    """Return the parsed headers of a MIME part and the byte offset at which its body starts."""
    last = data.find(b"\r\n\r\n", start, end)
    body = end if last < 0 else last + 4
    return message_from_bytes(data[start:body], policy=policy.compat32), body


def _build_attachment(headers: Message, data: bytes, name: str = "attachment") -> AttachedFile:
    if headers.get_content_maintype() == "image":
        # Some APIs derive the type from the file name.
        name += f".{headers.get_content_subtype().partition('+')[0]}"
    # Avoid get_filename(), which strips whitespace from the name.
    declared = headers.get_param("filename", headers.get_param("name", name), "content-disposition")
    content_id = str(headers.get("content-id", "")).strip(" <>")
    return AttachedFile(
        filename=collapse_rfc2231_value(declared),
        content_type=_format_content_type(headers),
        data=data,
        content_id=content_id if content_id and headers.get_content_disposition() != "attachment" else None,
    )


def _format_content_type(headers: Message) -> str:
    """Return the content type with all parameters except the file name, which is sent separately."""
    declared = [(name.lower(), collapse_rfc2231_value(value)) for name, value in (headers.get_params() or [])[1:]]
    parameters = [
        f"; {name}={value if _TOKEN.fullmatch(value) else quote_string(value)}"
        for name, value in declared
        if name != "name"
    ]
    return headers.get_content_type() + "".join(parameters)


def _decode_body(headers: Message, body: memoryview) -> bytes:
    encoding = str(headers.get("content-transfer-encoding", "")).lower()
    if encoding == "base64":
        return a2b_base64(body)
    return a2b_qp(body) if encoding == "quoted-printable" else bytes(body)
