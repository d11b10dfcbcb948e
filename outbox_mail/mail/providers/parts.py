"""A composed mail taken apart again, for providers whose API takes no raw mail.

The same mail always gives the same parts, in the same order.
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
from outbox_mail.mail.headers.encoded_words import ENCODED_WORD, decoded_words
from outbox_mail.mail.providers.base import Composed

_FOLD: Final = re.compile(r"\r?\n")
_SPECIALS: Final = re.compile(r'[()<>\[\]:;@\\,."]')
_TO_ESCAPE: Final = re.compile(r'(["\\])')
_TOKEN: Final = re.compile(r"[A-Za-z0-9!#$%&'*+^_`{|}~.-]+")
_CALENDAR: Final = "text/calendar"
_OWN: Final = frozenset(
    {"from", "to", "cc", "bcc", "reply-to", "subject", "date", "message-id", "mime-version", "dkim-signature"}
)
"""What is a part of its own, or the provider's to write."""


class Contact(NamedTuple):
    """A mailbox of the head: what a reader sees, and the bare address."""

    name: str
    address: str

    @property
    def has_specials(self) -> bool:
        """Whether RFC 5322 wants the name in quotes."""
        return _SPECIALS.search(self.name) is not None

    def __str__(self) -> str:
        """``Ayşe <ayse@example.com>``, the name in quotes where RFC 5322 wants them, in Unicode."""
        if not self.name:
            return self.address
        name = _quoted(self.name) if self.has_specials else self.name
        return f"{name} <{self.address}>"


@dataclass(frozen=True, slots=True)
class File:
    """An attachment. ``content_id`` is there, without angle brackets, where the HTML shows it by ``cid:``."""

    filename: str
    content_type: str
    """With its parameters: ``text/calendar; charset=utf-8; method=REQUEST``."""
    data: bytes = field(repr=False)
    content_id: str | None = None

    @property
    def media_type(self) -> str:
        """``content_type`` without parameters."""
        return self.content_type.partition(";")[0]


@dataclass(frozen=True, slots=True)
class Parts:
    """What a reader sees, and who is still to be served.

    ``to`` and ``cc`` are those of the head among the mail's recipients; ``bcc`` are its other recipients. So nobody is
    served twice whose outcome is settled, and nobody hidden is shown.
    """

    sender: Contact
    to: tuple[Contact, ...]
    cc: tuple[Contact, ...]
    bcc: tuple[Contact, ...]
    reply_to: tuple[Contact, ...]
    subject: str
    message_id: str
    """With its angle brackets."""
    headers: tuple[tuple[str, str], ...]
    """Fields beyond those above, decoded, in the mail's order."""
    text: str | None = field(repr=False)
    html: str | None = field(repr=False)
    files: tuple[File, ...]
    invitation: File | None = None
    """The one of ``files`` that asks its reader to a meeting, or takes that back: a calendar with a ``method``."""


def parts_of(mail: Composed) -> Parts:
    """Take ``mail`` apart. Raises a permanent ``ProviderError`` (``mail_unreadable``) when it has no one sender."""
    message, _ = _head(mail.data, 0, len(mail.data))
    senders = _contacts(message, "from")
    if len(senders) != 1:
        raise ProviderError("mail_unreadable", "sender: the composed mail does not have one From. Mend the row")
    left = dict.fromkeys(mail.recipients)
    to = _served(_contacts(message, "to"), left)
    cc = _served(_contacts(message, "cc"), left)
    text, html, files = _contents(mail.data)
    return Parts(
        sender=senders[0],
        to=to,
        cc=cc,
        bcc=tuple(Contact("", address) for address in left),
        reply_to=tuple(_contacts(message, "reply-to")),
        subject=_words(message, "subject"),
        message_id=mail.message_id,
        headers=tuple(
            (name, _decoded(str(value)))
            for name, value in message.items()
            if name.lower() not in _OWN and not name.lower().startswith("content-")
        ),
        text=text,
        html=html,
        files=files,
        invitation=next((file for file in files if _invites(file.content_type)), None),
    )


def read_header_texts(mail: Composed) -> Iterator[str]:
    """Yield the subject, display names, custom header values and file names, without decoding any body."""
    message, _ = _head(mail.data, 0, len(mail.data))
    for name, value in message.items():
        if name.lower() == "subject" or name.lower() not in _OWN:
            yield from (str(value), _decoded(str(value)))
    for name in ("from", "to", "cc", "reply-to"):
        yield from (contact.name for contact in _contacts(message, name))
    for head, _body in _leaves(mail.data, 0, len(mail.data)):
        yield head.get_filename("")


def _served(contacts: list[Contact], left: dict[str, None]) -> tuple[Contact, ...]:
    served = []
    for contact in contacts:
        if contact.address in left:
            del left[contact.address]
            served.append(contact)
    return tuple(served)


def _contacts(message: Message, name: str) -> list[Contact]:
    values = [_FOLD.sub("", str(value)) for value in message.get_all(name, [])]
    return [Contact(_decoded(shown), address) for shown, address in getaddresses(values) if "@" in address]


def _words(message: Message, name: str) -> str:
    return _decoded(str(message.get(name, "")))


def _decoded(value: str) -> str:
    value = _FOLD.sub("", value)
    if not ENCODED_WORD.search(value):
        return value
    try:
        return decoded_words(value)
    except ValueError:
        return value


def _contents(data: bytes) -> tuple[str | None, str | None, tuple[File, ...]]:
    texts: dict[str, str] = {}
    files = []
    calendars = []
    for head, body in _leaves(data, 0, len(data)):
        kind, disposition = head.get_content_type(), head.get_content_disposition()
        if disposition is None and kind in {"text/plain", "text/html"} and kind not in texts:
            texts[kind] = _text(head, _decoded_body(head, body)).replace("\r\n", "\n")
        elif disposition != "attachment" and kind == _CALENDAR:
            calendars.append(_file(head, _decoded_body(head, body), "invite.ics"))
        else:
            files.append(_file(head, _decoded_body(head, body)))
    return texts.get("text/plain"), texts.get("text/html"), _with_calendars(files, calendars)


def _text(head: Message, data: bytes) -> str:
    try:
        return data.decode(head.get_content_charset("utf-8"), "replace")
    except LookupError:
        return data.decode("utf-8", "replace")


def _with_calendars(files: list[File], calendars: list[File]) -> tuple[File, ...]:
    """Invitations that stand beside text and HTML, as files; one that is attached as well is named once.

    The attached one keeps its name and gets the type of the other, since that has the ``method``.
    """
    for calendar in calendars:
        attached = next((place for place, file in enumerate(files) if file.data == calendar.data), None)
        if attached is None:
            files.append(calendar)
        else:
            files[attached] = replace(files[attached], content_type=calendar.content_type)
    return tuple(files)


def _invites(content_type: str) -> bool:
    kind, *parameters = content_type.lower().split(";")
    return kind == _CALENDAR and any(parameter.strip().startswith("method=") for parameter in parameters)


def _leaves(data: bytes, start: int, end: int) -> Iterator[tuple[Message, memoryview]]:
    """Each part that holds no others, with its encoded body as it stands in ``data``.

    ``email`` parses the heads alone: of a whole mail it makes ten times its size.
    """
    head, body = _head(data, start, end)
    boundary = head.get_boundary() if head.get_content_maintype() == "multipart" else None
    if boundary is None:
        yield head, memoryview(data)[body:end]
        return
    mark = b"\r\n--%b" % boundary.encode()
    # The empty line behind the head may be the first mark's.
    opens = data.find(mark, body - 2, end)
    while opens >= 0 and not data.startswith(b"--", opens + len(mark)):
        begins = data.find(b"\r\n", opens + len(mark), end) + 2
        closes = data.find(mark, begins, end)
        yield from _leaves(data, begins, end if closes < 0 else closes)
        opens = closes


def _head(data: bytes, start: int, end: int) -> tuple[Message, int]:
    """The fields of a part, and where its body begins."""
    last = data.find(b"\r\n\r\n", start, end)
    body = end if last < 0 else last + 4
    return message_from_bytes(data[start:body], policy=policy.compat32), body


def _file(head: Message, data: bytes, name: str = "attachment") -> File:
    # Not get_filename, which takes blanks from the name's ends.
    given = head.get_param("filename", name, "content-disposition")
    content_id = str(head.get("content-id", "")).strip(" <>")
    return File(
        filename=collapse_rfc2231_value(given),
        content_type=_content_type(head),
        data=data,
        content_id=content_id if content_id and head.get_content_disposition() == "inline" else None,
    )


def _content_type(head: Message) -> str:
    """The type with every parameter but the file's name, which is told apart."""
    given = [(name.lower(), collapse_rfc2231_value(value)) for name, value in (head.get_params() or [])[1:]]
    parameters = [
        f"; {name}={value if _TOKEN.fullmatch(value) else _quoted(value)}" for name, value in given if name != "name"
    ]
    return head.get_content_type() + "".join(parameters)


def _quoted(text: str) -> str:
    return '"' + _TO_ESCAPE.sub(r"\\\1", text) + '"'


def _decoded_body(head: Message, body: memoryview) -> bytes:
    encoding = str(head.get("content-transfer-encoding", "")).lower()
    if encoding == "base64":
        return a2b_base64(body)
    return a2b_qp(body) if encoding == "quoted-printable" else bytes(body)
