"""Edit the base64 and quoted-printable text parts of a stored MIME body, and keep the rest byte for byte."""

import re
from base64 import encodebytes
from binascii import b2a_qp
from collections.abc import Callable
from email import message_from_string
from email.message import Message
from typing import Any, Final

ENCODING_HEADER: Final = r"(?i)content-transfer-encoding:\s*(?:base64|quoted-printable)"
"""A regular expression, for Python and PostgreSQL, that matches any content with an encoded part."""


def edit_decoded_text(content: str, edit: Callable[[str], str]) -> str:
    """Apply ``edit`` to the decoded text of each encoded text part, and to the other content as it is stored."""
    if not content.isascii() or not re.search(ENCODING_HEADER, content):
        return edit(content)
    try:
        parts = [part for part in message_from_string(content).walk() if not part.is_multipart()]
    except ValueError, RecursionError:
        return edit(content)
    pieces, position = [], 0
    for part in parts:
        body = str(part.get_payload())
        start = content.find(f"\n\n{body}", position)
        if start < 0:
            continue
        start += len("\n\n")
        pieces += [edit(content[position:start]), _edit_body(part, body, edit)]
        position = start + len(body)
    return "".join(pieces) + edit(content[position:])


def _edit_body(part: Message, body: str, edit: Callable[[str], str]) -> str:
    encoding = str(part["Content-Transfer-Encoding"]).lower()
    # A replacement of another length would corrupt a binary file.
    if part.get_content_maintype() != "text" or encoding not in {"base64", "quoted-printable"}:
        return edit(body)
    charset = part.get_content_charset("utf-8")
    data: Any = part.get_payload(decode=True)
    try:
        text = data.decode(charset, "surrogateescape")
        edited = edit(text)
        if edited == text:
            return body
        data = edited.encode(charset, "surrogateescape")
    except LookupError, ValueError:
        return edit(body)
    if encoding == "base64":
        return encodebytes(data).decode()
    return b2a_qp(data).decode()
