"""What the bytes of a text attachment tell of its type: the charset, and of a calendar its method."""

from __future__ import annotations

import codecs
import re
from typing import Final

ASKING_METHODS: Final = frozenset({"REQUEST", "REPLY", "CANCEL", "COUNTER"})
"""Methods of calendars that organisers and guests send each other. Outlook takes a calendar with any other for a file:
https://msdn.microsoft.com/en-us/library/5a9faf28-cab6-476b-9697-163c4fc65aa7"""

# That of UTF-16 begins that of UTF-32.
_MARKS: Final = (
    (codecs.BOM_UTF8, "utf-8"),
    (codecs.BOM_UTF32_LE, "utf-32"),
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)
_MARKED_UP: Final = frozenset({"text/html", "text/xml"})
_DECLARED: Final = re.compile(
    rb"""<(?:meta|\?xml)\s[^>]*?(?:charset|encoding)\s*=\s*["']?([A-Z0-9][A-Z0-9._-]{0,40})""", re.IGNORECASE
)
_METHOD: Final = re.compile(rb"^METHOD:[ \t]*([A-Z]{1,20})[ \t]*\r?$", re.IGNORECASE | re.MULTILINE)
_HEAD_BYTES: Final = 4096
_PIECE_BYTES: Final = 1 << 16


def described_type(content_type: str, data: bytes) -> str:
    """``content_type`` with the parameters that readers need and ``data`` shows; unchanged for other files than texts.

    A text that is not ASCII gets the ``charset`` that it marks, or UTF-8 where it is that. None is guessed, and one
    that ``content_type`` names stands. A calendar gets its own ``method``: both must be the same (RFC 6047 §2.4).
    """
    kind, *given = [part.strip() for part in content_type.split(";")]
    if not kind.lower().startswith("text/"):
        return content_type
    parameters = {name.lower(): value for name, _, value in (parameter.partition("=") for parameter in given)}
    shown = dict(parameters)
    if "charset" not in shown and (charset := _charset(kind.lower(), data)):
        shown["charset"] = charset
    if kind.lower() == "text/calendar" and (method := _method(data)):
        shown["method"] = method
    if shown == parameters:
        return content_type
    return "; ".join([kind, *(f"{name}={value}" for name, value in shown.items())])


def asks(content_type: str) -> bool:
    """Whether it is the type of a calendar that wants to be answered, or answers."""
    kind, *parameters = [part.strip().upper() for part in content_type.split(";")]
    return kind == "TEXT/CALENDAR" and any(f"METHOD={method}" in parameters for method in ASKING_METHODS)


def _charset(kind: str, data: bytes) -> str | None:
    for mark, charset in _MARKS:
        if data.startswith(mark):
            return charset
    if data.isascii():
        return None
    for start in range(0, len(data), _PIECE_BYTES):
        piece = data[start : start + _PIECE_BYTES]
        if not piece.isascii():
            break
    try:
        # A letter may go on in the next piece.
        codecs.utf_8_decode(piece, "strict", start + _PIECE_BYTES >= len(data))
    except UnicodeDecodeError:
        declared = _DECLARED.search(data[:_HEAD_BYTES]) if kind in _MARKED_UP else None
        charset = declared[1].decode().lower() if declared else "utf-8"
        return None if charset in {"utf-8", "utf8"} else charset
    return "utf-8"


def _method(data: bytes) -> str | None:
    # Behind BEGIN:VCALENDAR, before the first event or time zone.
    _, *inner = data[:_HEAD_BYTES].split(b"BEGIN:V", 2)
    found = _METHOD.search(inner[0]) if inner else None
    return found[1].decode().upper() if found else None
