"""Build text and HTML parts: normalize line endings, replace unsafe characters and choose a transfer encoding."""

import re
from binascii import b2a_qp
from typing import Final

from outbox_mail.mail.compose.base64 import estimate_base64_size, write_base64
from outbox_mail.mail.compose.mime_tree import LeafPart

_LONGEST_LINE: Final = 998
# Control characters other than tab and line endings. Clients truncate the text at them or display garbage.
_CONTROLS: Final = bytes(byte for byte in range(32) if byte not in b"\t\r\n") + b"\x7f"
_TO_SPACES: Final = bytes.maketrans(_CONTROLS, b" " * len(_CONTROLS))
_QP_SAFE: Final = bytes(byte for byte in range(32, 127) if byte != 0x3D) + b"\t\r\n"

# binascii emits a 77-character line when it has to encode trailing whitespace.
_OVERLONG_LINE: Final = re.compile(rb"(?m)^([^\r\n]{74})(=20|=09)(?=\r\n)")
_TRAILING_WHITESPACE: Final = re.compile(rb"\r(?<=[ \t]\r)")
_FROM_LINE: Final = re.compile(rb"(?m)^From ([^\r\n]*)")
_LINE: Final = 76


def build_text_part(subtype: str, text: str, boundary_stem: bytes) -> LeafPart:
    """Return a UTF-8 MIME part for a plain text or HTML body.

    Line endings are converted to CRLF, and control characters are replaced with spaces. The text is left unencoded
    (7bit) if that is safe. Otherwise it is encoded as quoted-printable or base64, whichever is shorter.
    """
    # Work on bytes: a single emoji makes every copy of a str use four bytes per character.
    data = text.encode("utf-8", "replace").translate(_TO_SPACES)
    if b"\r" in data:
        data = data.replace(b"\r\n", b"\n").replace(b"\r", b"\n")
    if not data.endswith(b"\n"):
        data += b"\n"
    data = data.replace(b"\n", b"\r\n")
    if _is_7bit_safe(data, boundary_stem):
        return LeafPart(_HEADS[subtype, "7bit"], data)
    unsafe = len(data.translate(None, _QP_SAFE))
    if estimate_base64_size(len(data)) < len(data) + 2 * unsafe:
        parts: list[bytes] = []
        write_base64(parts.append, data)
        parts.append(b"\r\n")
        return LeafPart(_HEADS[subtype, "base64"], b"".join(parts))
    return LeafPart(_HEADS[subtype, "quoted-printable"], _encode_quoted_printable(data))


def _is_7bit_safe(data: bytes, boundary_stem: bytes) -> bool:
    return (
        data.isascii()
        and boundary_stem not in data
        and not data.startswith(b"From ")
        and b"\nFrom " not in data
        and not _has_long_line(data)
    )


def _has_long_line(data: bytes) -> bool:
    # Scan in steps of the maximum line length. Splitting into lines would use many times the text's memory.
    longest = _LONGEST_LINE + len(b"\r\n")
    start = 0
    while len(data) - start > longest:
        start = data.rfind(b"\n", start, start + longest) + 1
        if start == 0:
            return True
    return False


def _encode_quoted_printable(data: bytes) -> bytes:
    """Encode the data as quoted-printable, in lines of at most 76 characters (RFC 2045 §6.7).

    ``data`` must end with CRLF, because binascii infers the line ending style from the first one it finds.
    """
    encoded = b2a_qp(data)
    if _TRAILING_WHITESPACE.search(data):
        encoded = _OVERLONG_LINE.sub(rb"\1=\r\n\2", encoded)
    if b"From " in encoded:
        encoded = _FROM_LINE.sub(_escape_mbox_from_line, encoded)
    return encoded


def _escape_mbox_from_line(found: re.Match[bytes]) -> bytes:
    rest = found[1]
    if len(b"=46rom ") + len(rest) <= _LINE:
        return b"=46rom " + rest
    return b"=46rom =\r\n" + _FROM_LINE.sub(_escape_mbox_from_line, rest)


_HEADS: Final = {
    (subtype, encoding): (
        f"Content-Type: text/{subtype}; charset=utf-8\r\nContent-Transfer-Encoding: {encoding}\r\n".encode()
    )
    for subtype in ("plain", "html")
    for encoding in ("7bit", "quoted-printable", "base64")
}
