"""Attachments and inline images as parts of a mail."""

from __future__ import annotations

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
from outbox_mail.mail.compose.text_attachments import asks, described_type
from outbox_mail.mail.headers.encoded_words import LINE, encoded_words, folded

_PLAIN_NAME: Final = re.compile(r"[ !#-\[\]-~]*")
_NAME_COLUMN: Final = len(' name="')
_BASE64: Final = "Content-Transfer-Encoding: base64\r\n"


class File:
    """A part that is encoded as base64 when it is written and not before."""

    __slots__ = ("_data", "head")

    def __init__(self, head: str, data: bytes) -> None:
        self.head = head.encode()
        self._data = data

    def write_body(self, write: Write) -> None:
        """Write the data."""
        write_base64(write, self._data)


@dataclass(slots=True)
class Files:
    """The attachments by their place in the mail, each in its order."""

    inline: list[File] = field(default_factory=list)
    """What the HTML shows by ``cid:``."""
    attached: list[File] = field(default_factory=list)
    invitation: File | None = None
    """The first calendar that asks for an answer, as a part of the body. It is among those attached, too."""


def split_files(attachments: Sequence[LoadedAttachment], html: str | None) -> Files:
    """The attachments as parts, their types completed by what their data shows (``described_type``).

    One with a ``content_id`` that the HTML does not show is an ordinary attachment: readers hide what nothing
    refers to.

    Raises ``ComposeError`` (``attachment_invalid``) for a field that can't stand in a mail.
    """
    files = Files()
    ids = set()
    for index, attachment in enumerate(attachments):
        _require_valid(index, attachment)
        content_id = attachment.content_id
        if content_id in ids:
            raise _invalid(index, "content_id", "another attachment has it")
        if content_id is not None:
            ids.add(content_id)
        shown = content_id is not None and html is not None and _shows(html, content_id)
        content_type = described_type(attachment.content_type, attachment.data)
        file = File(_head(attachment, content_type, inline=shown), attachment.data)
        (files.inline if shown else files.attached).append(file)
        if files.invitation is None and asks(content_type):
            files.invitation = File(folded("Content-Type", _parameters(content_type)) + _BASE64, attachment.data)
    return files


def _require_valid(index: int, attachment: LoadedAttachment) -> None:
    for name, check, value in (
        ("filename", validation.filename, attachment.filename),
        ("content_type", validation.content_type, attachment.content_type),
        ("content_id", validation.content_id, attachment.content_id),
    ):
        if value is None and name == "content_id":
            continue
        try:
            check(value)
        except ValueError as problem:
            raise _invalid(index, name, str(problem)) from None


def _invalid(index: int, name: str, problem: str) -> ComposeError:
    return ComposeError(
        "attachment_invalid", f"attachments[{index}].{name}: {problem}. Mend the row's attachments and requeue it"
    )


def _shows(html: str, content_id: str) -> bool:
    either = f"{re.escape(content_id)}|{re.escape(quote(content_id, safe=''))}"
    return re.search(rf"(?i:cid):(?:{either})(?![A-Za-z0-9._+@%-])", html) is not None


def _head(attachment: LoadedAttachment, content_type: str, *, inline: bool) -> str:
    """The fields of an attachment.

    A name outside plain ASCII is given twice: as RFC 2231 says in Content-Disposition, and as encoded words in the
    ``name`` of Content-Type, which is what older Outlook and Exchange read. Mozilla and nodemailer do the same. A
    plain ``filename`` beside ``filename*`` would take its place in readers that keep the first or the plain one.
    """
    filename = attachment.filename
    named = "" if re.search(r";\s*name=", content_type, re.IGNORECASE) else _name(filename)
    lines = [
        folded("Content-Type", _parameters(content_type, named)),
        _BASE64,
        folded("Content-Disposition", ["inline;" if inline else "attachment;", *_filename(filename)]),
    ]
    if attachment.content_id is not None:
        lines.append(f"Content-ID: <{attachment.content_id}>\r\n")
    return "".join(lines)


def _parameters(content_type: str, named: str = "") -> list[str]:
    """The type and its parameters, one piece each. A row may be written with "a/b;c=d" or "a/b; c=d"."""
    tokens = [part.strip() for part in content_type.split(";")]
    if named:
        tokens.append(named)
    return [f"{token};" for token in tokens[:-1]] + tokens[-1:]


def _name(filename: str) -> str:
    if _is_plain(filename):
        return f'name="{filename}"'
    words = encoded_words(filename, _NAME_COLUMN)
    return f'name="{words[0]}' + "".join(f"\r\n {word}" for word in words[1:]) + '"'


def _is_plain(filename: str) -> bool:
    return "=?" not in filename and _PLAIN_NAME.fullmatch(filename) is not None


def _filename(filename: str) -> list[str]:
    """The parameter of Content-Disposition, in pieces of one line each (RFC 2231 §3, §4)."""
    if _is_plain(filename):
        return [f'filename="{filename}"']
    start = "filename*=utf-8''"
    whole = quote(filename, safe="")
    if len(start) + len(whole) < LINE:
        return [start + whole]
    pieces = []
    piece = "filename*0*=utf-8''"
    for character in filename:
        # Characters are not split: some readers decode piece by piece.
        encoded = quote(character, safe="")
        if len(piece) + len(encoded) > LINE - 2:
            pieces.append(f"{piece};")
            piece = f"filename*{len(pieces)}*="
        piece += encoded
    pieces.append(piece)
    return pieces
