"""RFC 2047 encoding of non-ASCII header text, and header folding (RFC 5322 §2.2.3)."""

import codecs
import re
import string
from binascii import b2a_base64
from collections.abc import Iterable
from typing import Final
lazy from email.errors import MessageError
lazy from email.header import decode_header, make_header

MAX_LINE_LENGTH: Final = 76
"""The target length of a folded header line, excluding CRLF. RFC 5322 allows 78, but RFC 2047 §2 only 76."""
_MAX_WORD_LENGTH: Final = 75
_WORD_OVERHEAD: Final = len("=?utf-8?q??=")
_LONGEST_CHARACTER: Final = 4 * len("=F0")

ENCODED_WORD: Final = re.compile(r"=\?([^?]*)\?[qQbB]\?.*?\?=")
"""Matches anything an email client might treat as an encoded word, even if malformed."""

_NON_CHARSET_CODECS: Final = frozenset({"idna", "punycode", "raw-unicode-escape", "undefined", "unicode-escape"})
"""Python codecs that are not real character sets, and are therefore rejected in encoded headers."""

# Characters allowed unescaped in a phrase (RFC 2047 §5 (3)) are safe in every context.
_SAFE: Final = (string.ascii_letters + string.digits + "!*+-/ ").encode()
_Q: Final = [chr(byte).replace(" ", "_") if byte in _SAFE else f"={byte:02X}" for byte in range(256)]


def encode_words(text: str, column: int) -> list[str]:
    """Encode header text as a list of RFC 2047 encoded words (``=?utf-8?…?=``) of at most 75 characters each.

    ``column`` is the position on the line where the first word starts. Base64 or Q encoding is used, whichever is
    shorter.
    """
    data = text.encode()
    room = min(MAX_LINE_LENGTH - column, _MAX_WORD_LENGTH)
    if room < _WORD_OVERHEAD + _LONGEST_CHARACTER:
        room = _MAX_WORD_LENGTH  # The longest character would not fit, so ignore the column.
    escaped_bytes = len(data.translate(None, _SAFE))
    q_length = len(data) + 2 * escaped_bytes
    if (len(data) + 2) // 3 * 4 < q_length:
        return _encode_base64_words(data, room)
    if q_length + _WORD_OVERHEAD <= room:
        return [f"=?utf-8?q?{''.join([_Q[byte] for byte in data])}?="]
    return _encode_q_words(text, room)


def _encode_base64_words(data: bytes, room: int) -> list[str]:
    words = []
    start = 0
    while start < len(data):
        end = start + (room - _WORD_OVERHEAD) // 4 * 3
        if end < len(data):
            # Step by three bytes to avoid padding. Clients that join words before decoding drop everything after the
            # first padding (https://github.com/jstedfast/gmime/issues/133,
            # https://github.com/postalsys/postal-mime/issues/68).
            while _is_continuation_byte(data[end]):
                end -= 3
        if end > start:
            words.append(f"=?utf-8?b?{b2a_base64(data[start:end], newline=False).decode()}?=")
        else:
            # "a漢字漢字…" has no aligned boundary. Q-encode the first character (no padding)
            # to realign the rest.
            end = start + 1
            while _is_continuation_byte(data[end]):
                end += 1
            words += _encode_q_words(data[start:end].decode(), room)
        start = end
        room = _MAX_WORD_LENGTH
    return words


def _is_continuation_byte(byte: int) -> bool:
    """Return whether this is a UTF-8 continuation byte (10xxxxxx)."""
    return byte & 0xC0 == 0x80


def _encode_q_words(text: str, room: int) -> list[str]:
    words = []
    pieces: list[str] = []
    left = room - _WORD_OVERHEAD
    for character in text:
        piece = _Q[ord(character)] if character < "\x80" else "".join([_Q[byte] for byte in character.encode()])
        if len(piece) > left:
            words.append(f"=?utf-8?q?{''.join(pieces)}?=")
            pieces = []
            left = _MAX_WORD_LENGTH - _WORD_OVERHEAD
        pieces.append(piece)
        left -= len(piece)
    words.append(f"=?utf-8?q?{''.join(pieces)}?=")
    return words


def decode_words(text: str) -> str:
    """Return the text with its RFC 2047 encoded words (``=?utf-8?…?=``) decoded.

    The result may contain any character, including line breaks. Raises ``ValueError`` for a malformed word or an
    unknown charset.
    """
    if not all(_is_charset(word[1]) for word in ENCODED_WORD.finditer(text)):
        raise ValueError("an RFC 2047 encoded word uses an unknown charset")
    try:
        return str(make_header(decode_header(text)))
    except MessageError, LookupError, ValueError:
        raise ValueError("an RFC 2047 encoded word is malformed") from None


def _is_charset(name: str) -> bool:
    try:
        # lookup() warns about a name that is not ASCII.
        return name.isascii() and codecs.lookup(name).name not in _NON_CHARSET_CODECS
    except LookupError, ValueError:
        return False


def fold_header(name: str, tokens: Iterable[str]) -> str:
    """Join the tokens into a header that ends with CRLF, wrapping lines that would exceed 76 characters.

    Tokens are never split. The first token stays on the same line as the header name, because some software otherwise
    treats the header as empty.
    """
    lines = []
    line = f"{name}:"
    empty = True
    for token in tokens:
        if len(line) + len(token) >= MAX_LINE_LENGTH and not empty:
            lines.append(line)
            line = ""
        line = f"{line} {token}"
        empty = False
    lines.append(line)
    lines.append("")
    return "\r\n".join(lines)
