"""Splits a composed email into its addresses, bodies and attachments, for APIs that do not accept raw MIME.

The same email always produces the same parts in the same order.
"""

import re
from binascii import a2b_base64, a2b_qp
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from email import message_from_bytes, policy
from email.message import Message
from email.utils import collapse_rfc2231_value, getaddresses
from html import escape
from typing import Final, NamedTuple

from outbox_mail.errors import ProviderError
from outbox_mail.mail.addresses.mailbox import SPECIALS, quote_string
from outbox_mail.mail.attachments.validation import guess_extension
from outbox_mail.mail.headers.content_ids import references_content_id
from outbox_mail.mail.headers.decoding import decode_header_text
from outbox_mail.mail.headers.encoded_words import ENCODED_WORD, decode_words
from outbox_mail.mail.providers.base import ComposedEmail

_FOLD: Final = re.compile(r"\r?\n")
_TOKEN: Final = re.compile(r"[A-Za-z0-9!#$%&'*+^_`{|}~.-]+")
_TEXT: Final = "text/plain"
_HTML: Final = "text/html"
_CALENDAR: Final = "text/calendar"
_DEFAULT_FILENAME: Final = "attachment"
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
    is_also_attached: bool = False
    """Whether an inline image is marked as an attachment too, so that a provider without inline images can send it."""
    is_unnamed: bool = field(default=False, compare=False)
    """Whether the email gives the file no name, so that ``filename`` is a default."""

    @property
    def filename_with_extension(self) -> str:
        """The file's own name, or a default with the extension of its type, such as ``attachment.eml``.

        ``filename`` lacks that extension, because providers derive idempotency tokens from it.
        """
        extension = guess_extension(self.media_type)
        if self.is_unnamed and extension and "." not in self.filename:
            return f"{_DEFAULT_FILENAME}.{extension}"
        return self.filename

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


class _MimePart(NamedTuple):
    """The headers of a MIME part, and the position of its encoded body in the email's data."""

    headers: Message
    data: bytes
    start: int
    end: int

    @property
    def boundary(self) -> str | None:
        return self.headers.get_boundary() if self.headers.get_content_maintype() == "multipart" else None


def split_email(mail: ComposedEmail) -> EmailParts:
    """Parse a composed email into its addresses, headers, bodies and attachments.

    Raises a permanent ``ProviderError`` (``mail_unreadable``) unless the email has exactly one From address.
    """
    message = _parse_part(mail.data, 0, len(mail.data)).headers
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
        subject=_decode_header(str(message.get("subject", ""))),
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
    root = _parse_part(mail.data, 0, len(mail.data))
    message = root.headers
    for name, value in message.items():
        if name.lower() == "subject" or name.lower() not in _STANDARD_HEADERS:
            yield from (str(value), _decode_header(str(value)))
    for name in ("from", "to", "cc", "reply-to"):
        yield from (contact.name for contact in _parse_contacts(message, name))
    for part in _iter_leaf_parts(root):
        yield from (part.headers.get_filename(""), _read_filename(part.headers, ""))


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
    others: list[_MimePart] = []
    bodies = _collect_bodies(_parse_part(data, 0, len(data)), others)
    file_parts = []
    for part in others:
        kind = part.headers.get_content_type()
        # Text that has a name but no disposition is a file, unless the email has no other body of its type.
        if kind in {_TEXT, _HTML} and kind not in bodies and part.headers.get_content_disposition() is None:
            bodies[kind] = _decode_text(part)
        else:
            file_parts.append(part)
    html = bodies.get(_HTML)
    files = []
    calendars = []
    for part in file_parts:
        if part.headers.get_content_type() == _CALENDAR and part.headers.get_content_disposition() != "attachment":
            calendars.append(_build_attachment(part, html, "invite.ics"))
        else:
            files.append(_build_attachment(part, html))
    return bodies.get(_TEXT), html, _add_calendar_attachments(files, calendars)


def _collect_bodies(
    part: _MimePart, others: list[_MimePart], body_types: frozenset[str] = frozenset({_TEXT, _HTML})
) -> dict[str, str]:
    """Return a part's bodies of the given media types, by type. Add the remaining parts to ``others``."""
    headers = part.headers
    kind = headers.get_content_type()
    if part.boundary is None:
        is_inline = headers.get_content_disposition() in {None, "inline"}
        if kind in body_types and is_inline and headers.get_filename() is None:
            return {kind: _decode_text(part)}
        others.append(part)
        return {}
    if kind != "multipart/alternative":
        return _join_bodies([_collect_bodies(child, others, body_types) for child in _iter_child_parts(part)])
    # The first alternative of each type is the body, and any later one becomes a file.
    bodies: dict[str, str] = {}
    for child in _iter_child_parts(part):
        bodies |= _collect_bodies(child, others, body_types.difference(bodies))
    return bodies


def _join_bodies(sections: list[dict[str, str]]) -> dict[str, str]:
    """Join consecutive bodies by type.

    A single text is the HTML's alternative. Of several, each that has no HTML is added to it, or clients would hide it.
    """
    texts = [section[_TEXT] for section in sections if _TEXT in section]
    bodies = {_TEXT: "\n".join(texts)} if texts else {}
    if any(_HTML in section for section in sections):
        fragments = []
        for section in sections:
            if _HTML in section:
                fragments.append(section[_HTML])
            elif _TEXT in section and len(texts) > 1:
                fragments.append(f'<pre style="white-space: pre-wrap">{escape(section[_TEXT])}</pre>')
        bodies[_HTML] = "\n".join(fragments)
    return bodies


def _decode_text(part: _MimePart) -> str:
    data = _decode_body(part)
    try:
        text = data.decode(part.headers.get_content_charset("utf-8"), "replace")
    except LookupError:
        text = data.decode("utf-8", "replace")
    return text.replace("\r\n", "\n")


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


def _iter_leaf_parts(part: _MimePart) -> Iterator[_MimePart]:
    if part.boundary is None:
        yield part
        return
    for child in _iter_child_parts(part):
        yield from _iter_leaf_parts(child)


def _iter_child_parts(container: _MimePart) -> Iterator[_MimePart]:
    data, end = container.data, container.end
    delimiter = f"\r\n--{container.boundary}".encode()
    # The blank line after the headers may be part of the first delimiter.
    delimiter_start = _find_delimiter(data, delimiter, container.start - 2, end)
    while delimiter_start >= 0 and not data.startswith(b"--", delimiter_start + len(delimiter)):
        part_start = data.find(b"\r\n", delimiter_start + len(delimiter), end) + 2
        if part_start < delimiter_start:
            return  # The data ends with an opening delimiter.
        part_end = _find_delimiter(data, delimiter, part_start, end)
        yield _parse_part(data, part_start, end if part_end < 0 else part_end)
        delimiter_start = part_end


def _find_delimiter(data: bytes, delimiter: bytes, start: int, end: int) -> int:
    """Return the offset of the next delimiter, or -1. Skip nested boundaries that only begin with this one."""
    while (found := data.find(delimiter, start, end)) >= 0:
        start = found + len(delimiter)
        if start == end or data.startswith((b"\r\n", b"--", b" ", b"\t"), start):
            break
    return found


def _parse_part(data: bytes, start: int, end: int) -> _MimePart:
    """Parse only a part's headers, because the ``email`` package needs about ten times a body's size in memory."""
    if data.startswith(b"\r\n", start, end):
        return _MimePart(Message(), data, start + 2, end)
    last = data.find(b"\r\n\r\n", start, end)
    body = end if last < 0 else last + 4
    return _MimePart(message_from_bytes(data[start:body], policy=policy.compat32), data, body, end)


def _build_attachment(part: _MimePart, html: str | None, name: str = _DEFAULT_FILENAME) -> AttachedFile:
    headers = part.headers
    if headers.get_content_maintype() == "image":
        # Some APIs derive the type from the file name.
        name += f".{headers.get_content_subtype().partition('+')[0]}"
    file = AttachedFile(
        _read_filename(headers, name),
        _format_content_type(headers),
        _decode_body(part),
        is_unnamed=not _read_filename(headers, ""),
    )
    content_id = _decode_header(str(headers.get("content-id", ""))).strip(" \t<>")
    is_attached = headers.get_content_disposition() == "attachment"
    # Clients show any part that the HTML references, and add_related() marks one with a file name as an attachment.
    if content_id and (not is_attached or references_content_id(html or "", content_id)):
        return replace(file, content_id=content_id, is_also_attached=is_attached)
    return file


def _read_filename(headers: Message, default: str) -> str:
    # Avoid get_filename(), which strips whitespace from the name.
    declared = headers.get_param("filename", headers.get_param("name", default), "content-disposition")
    name = _FOLD.sub("", collapse_rfc2231_value(declared))
    # RFC 2047 allows no encoded words here, but clients decode them. An RFC 2231 value is already decoded.
    if isinstance(declared, str) and ENCODED_WORD.search(name):
        return _FOLD.sub("", decode_header_text(name))
    return name


def _format_content_type(headers: Message) -> str:
    """Return the content type with all parameters except the file name, which is sent separately."""
    declared = [(name.lower(), collapse_rfc2231_value(value)) for name, value in (headers.get_params() or [])[1:]]
    parameters = [
        f"; {name}={value if _TOKEN.fullmatch(value) else quote_string(value)}"
        for name, value in declared
        if name != "name"
    ]
    return headers.get_content_type() + _FOLD.sub("", "".join(parameters))


def _decode_body(part: _MimePart) -> bytes:
    body = memoryview(part.data)[part.start : part.end]
    encoding = str(part.headers.get("content-transfer-encoding", "")).strip().lower()
    if encoding == "base64":
        return a2b_base64(body)
    return a2b_qp(body) if encoding == "quoted-printable" else bytes(body)
