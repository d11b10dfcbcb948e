"""Read the message ids in In-Reply-To and References, which applications copy from the email that they reply to."""

import re
from typing import Final

from outbox_mail.mail.headers.encoded_words import decode_words
from outbox_mail.outbox.write.lazy_strings import convert_to_string

THREAD_HEADERS: Final = frozenset({"in-reply-to", "references"})

# No part of these patterns can match past its own delimiter, so they take linear time on a value of any length.
_WORD: Final = re.compile(r"=\?[^?\s]{1,40}\?[qQbB]\?[^?\s]*\?=")
_ID_OR_COMMENT: Final = re.compile(r"<([^<>]*)>|\([^()]*\)")
_SEPARATORS: Final = re.compile(r"[\s,]+")
_ID_TEXT: Final = re.compile(r"[!-;=?-~]+")


def extract_message_ids(value: object) -> list[str]:
    """Return the ids that a header can hold, in angle brackets. The value may be text, bytes or a header object."""
    text = value.decode("latin-1") if isinstance(value, bytes) else convert_to_string(value)
    # Python's email package encodes an id that does not fit on a line.
    text = _WORD.sub(_decode_word, text)
    # Some programs fold a line in the middle of an id, and others omit the brackets.
    found = ["".join(inner.split()) for inner in _ID_OR_COMMENT.findall(text) if inner]
    if not found:
        found = [word for word in _SEPARATORS.split(_ID_OR_COMMENT.sub(" ", text)) if "@" in word]
    return [f"<{inner}>" for inner in found if _ID_TEXT.fullmatch(inner)]


def _decode_word(word: re.Match[str]) -> str:
    try:
        return decode_words(word[0])
    except ValueError:
        return word[0]
