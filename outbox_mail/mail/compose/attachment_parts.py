"""Build the MIME parts for attachments and inline images."""

import codecs
import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final
from urllib.parse import quote

from outbox_mail.errors import ComposeError
from outbox_mail.mail.attachments import validation
from outbox_mail.mail.attachments.content import LoadedAttachment
from outbox_mail.mail.compose.base64 import write_base64
from outbox_mail.mail.compose.mime_tree import Write
from outbox_mail.mail.headers.content_ids import references_content_id
from outbox_mail.mail.headers.encoded_words import MAX_LINE_LENGTH, encode_words, fold_header

_PLAIN_NAME: Final = re.compile(r"[ !#-\[\]-~]*")
_NAME_COLUMN: Final = len(' name="')
_BASE64: Final = "Content-Transfer-Encoding: base64\r\n"

INVITATION_METHODS: Final = frozenset({"REQUEST", "REPLY", "CANCEL", "COUNTER"})
"""The calendar methods exchanged between organizers and attendees. Outlook treats any other as a plain file:
https://msdn.microsoft.com/en-us/library/5a9faf28-cab6-476b-9697-163c4fc65aa7
"""

# UTF-32 comes first, because the UTF-16 byte order mark is a prefix of it.
_BYTE_ORDER_MARKS: Final = (
    (codecs.BOM_UTF8, "utf-8"),
    (codecs.BOM_UTF32_LE, "utf-32"),
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)
_MARKUP_TYPES: Final = frozenset({"text/html", "text/xml"})
_DECLARED: Final = re.compile(
    rb"""<(?:meta|\?xml)\s[^>]*?(?:charset|encoding)\s*=\s*["']?([A-Z0-9][A-Z0-9._-]{0,40})""", re.IGNORECASE
)
_METHOD: Final = re.compile(rb"^METHOD:[ \t]*([A-Z]{1,20})[ \t]*\r?$", re.IGNORECASE | re.MULTILINE)
_HEAD_BYTES: Final = 4096
_CHUNK_BYTES: Final = 1 << 16


class AttachmentPart:
    """The MIME part of an attachment. Base64 encoding is deferred until the part is written, to save memory."""

    __slots__ = ("_data", "head")

    def __init__(self, head: str, data: bytes) -> None:
        self.head = head.encode()
        self._data = data

    def write_body(self, write: Write) -> None:
        """Encode the attachment as base64 and pass it to the ``write`` callback."""
        write_base64(write, self._data)


@dataclass(slots=True)
class AttachmentParts:
    """The MIME parts of an email's attachments, grouped into inline images, files and a calendar invitation."""

    inline: list[AttachmentPart] = field(default_factory=list)
    """The parts that the HTML references with ``cid:``."""
    attached: list[AttachmentPart] = field(default_factory=list)
    invitation: AttachmentPart | None = None
    """The first calendar invitation or reply, as a body part. It is also included in ``attached``."""


def build_attachment_parts(attachments: Sequence[LoadedAttachment], html: str | None) -> AttachmentParts:
    """Convert the attachments to MIME parts, or raise ``ComposeError`` if an attachment is invalid.

    An inline image that the HTML does not reference becomes a regular attachment, because email clients would
    otherwise hide it.
    """
    files = AttachmentParts()
    ids = set()
    for index, attachment in enumerate(attachments):
        _validate_attachment(index, attachment)
        content_id = attachment.content_id
        if content_id in ids:
            raise _build_error(index, "content_id", "another attachment has the same Content-ID")
        if content_id is not None:
            ids.add(content_id)
        is_inline = content_id is not None and html is not None and references_content_id(html, content_id)
        content_type = add_content_type_parameters(attachment.content_type, attachment.data)
        file = AttachmentPart(_build_headers(attachment, content_type, inline=is_inline), attachment.data)
        if is_inline:
            files.inline.append(file)
        else:
            files.attached.append(file)
        if files.invitation is None and is_calendar_invitation(content_type):
            files.invitation = AttachmentPart(
                fold_header("Content-Type", _tokenize_content_type(content_type)) + _BASE64, attachment.data
            )
    return files


def _validate_attachment(index: int, attachment: LoadedAttachment) -> None:
    for name, check, value in (
        ("filename", validation.validate_filename, attachment.filename),
        ("content_type", validation.validate_content_type, attachment.content_type),
        ("content_id", validation.validate_content_id, attachment.content_id),
    ):
        if value is None and name == "content_id":
            continue
        try:
            check(value)
        except ValueError as problem:
            raise _build_error(index, name, str(problem)) from None


def _build_error(index: int, name: str, problem: str) -> ComposeError:
    return ComposeError(
        "attachment_invalid",
        f"attachments[{index}].{name}: {problem}. "
        "Correct the attachments column in email_messages and requeue the message",
    )


def _build_headers(attachment: LoadedAttachment, content_type: str, *, inline: bool) -> str:
    """Return the MIME headers of an attachment.

    A non-ASCII filename is written both in Content-Disposition (RFC 2231) and in Content-Type (RFC 2047), because
    older versions of Outlook read only Content-Type. No ASCII fallback is added, because some clients would prefer
    it to the real name.
    """
    filename = attachment.filename
    name_parameter = ""
    if not re.search(r";\s*name=", content_type, re.IGNORECASE):
        name_parameter = _format_name_parameter(filename)
    disposition = "inline;" if inline else "attachment;"
    lines = [
        fold_header("Content-Type", _tokenize_content_type(content_type, name_parameter)),
        _BASE64,
        fold_header("Content-Disposition", [disposition, *_format_filename_parameter(filename)]),
    ]
    if attachment.content_id is not None:
        lines.append(f"Content-ID: <{attachment.content_id}>\r\n")
    return "".join(lines)


def _tokenize_content_type(content_type: str, name_parameter: str = "") -> list[str]:
    """Split a content type into header tokens, accepting both "a/b;c=d" and "a/b; c=d"."""
    tokens = [part.strip() for part in content_type.split(";")]
    if name_parameter:
        tokens.append(name_parameter)
    return [f"{token};" for token in tokens[:-1]] + tokens[-1:]


def _format_name_parameter(filename: str) -> str:
    if _is_plain_ascii_filename(filename):
        return f'name="{filename}"'
    words = encode_words(filename, _NAME_COLUMN)
    return f'name="{words[0]}' + "".join(f"\r\n {word}" for word in words[1:]) + '"'


def _is_plain_ascii_filename(filename: str) -> bool:
    return "=?" not in filename and _PLAIN_NAME.fullmatch(filename) is not None


def _format_filename_parameter(filename: str) -> list[str]:
    """Return the ``filename`` parameter of a Content-Disposition header as a list of lines (RFC 2231 §3, §4)."""
    if _is_plain_ascii_filename(filename):
        return [f'filename="{filename}"']
    start = "filename*=utf-8''"
    whole = quote(filename, safe="")
    if len(start) + len(whole) < MAX_LINE_LENGTH:
        return [start + whole]
    pieces = []
    piece = "filename*0*=utf-8''"
    for character in filename:
        # Never split a character, because some clients decode each segment separately.
        encoded = quote(character, safe="")
        if len(piece) + len(encoded) > MAX_LINE_LENGTH - 2:
            pieces.append(f"{piece};")
            piece = f"filename*{len(pieces)}*="
        piece += encoded
    pieces.append(piece)
    return pieces


def add_content_type_parameters(content_type: str, data: bytes) -> str:
    """Return the content type of a text attachment with its ``charset`` and iCalendar ``method`` parameters added.

    Both values are detected from the file's content. A charset that is already specified is kept.
    """
    kind, *given = [part.strip() for part in content_type.split(";")]
    if not kind.lower().startswith("text/"):
        return content_type
    parameters = {name.lower(): value for name, _, value in (parameter.partition("=") for parameter in given)}
    completed = dict(parameters)
    if "charset" not in completed:
        charset = _detect_charset(kind.lower(), data)
        if charset:
            completed["charset"] = charset
    if kind.lower() == "text/calendar":
        method = _find_calendar_method(data)
        if method:
            completed["method"] = method
    if completed == parameters:
        return content_type
    return "; ".join([kind, *(f"{name}={value}" for name, value in completed.items())])


def is_calendar_invitation(content_type: str) -> bool:
    """Return whether the content type is that of a calendar invitation or reply."""
    kind, *parameters = [part.strip().upper() for part in content_type.split(";")]
    return kind == "TEXT/CALENDAR" and any(f"METHOD={method}" in parameters for method in INVITATION_METHODS)


def _detect_charset(kind: str, data: bytes) -> str | None:
    for mark, charset in _BYTE_ORDER_MARKS:
        if data.startswith(mark):
            return charset
    if data.isascii():
        return None
    for start in range(0, len(data), _CHUNK_BYTES):
        chunk = data[start : start + _CHUNK_BYTES]
        if not chunk.isascii():
            break
    try:
        # A multibyte character may continue in the next chunk.
        codecs.utf_8_decode(chunk, "strict", start + _CHUNK_BYTES >= len(data))
    except UnicodeDecodeError:
        return _find_declared_charset(kind, data)
    return "utf-8"


def _find_declared_charset(kind: str, data: bytes) -> str | None:
    """Return the charset that an HTML or XML file declares, unless it is UTF-8, which the data is known not to be."""
    if kind not in _MARKUP_TYPES:
        return None
    declared = _DECLARED.search(data[:_HEAD_BYTES])
    if declared is None:
        return None
    charset = declared[1].decode().lower()
    return None if charset in {"utf-8", "utf8"} else charset


def _find_calendar_method(data: bytes) -> str | None:
    # METHOD appears after BEGIN:VCALENDAR and before the first event or time zone.
    _, *inner = data[:_HEAD_BYTES].split(b"BEGIN:V", 2)
    if not inner:
        return None
    found = _METHOD.search(inner[0])
    return found[1].decode().upper() if found else None
