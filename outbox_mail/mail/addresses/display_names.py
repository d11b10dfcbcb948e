"""Turn whatever a customer typed as their name into a display name that is safe to store and send."""

import re
from contextlib import suppress
from typing import Final

from outbox_mail.mail.addresses.parse import INVISIBLE_PADDING, MAX_NAME
from outbox_mail.mail.headers.encoded_words import ENCODED_WORD, decode_words

_MAX_READ_CHARS: Final = 1000
"""Bounds the time spent searching a long name for encoded words."""
_DIRECTION_CONTROLS_AND_SURROGATES: Final = re.compile("[\u202a-\u202e\u2066-\u2069\ud800-\udfff]")
_SPACES_AND_CONTROLS: Final = re.compile("[\x00-\x20\x7f-\x9f\u2028\u2029]+")


def clean_display_name(name: str) -> str:
    """Return the name as one line that ``parse_mailbox()`` reads back unchanged. Any string is accepted.

    Line breaks and control characters become spaces, direction controls and lone surrogates are removed, RFC 2047
    encoded words are decoded, and the result is shortened to ``MAX_NAME`` characters.
    """
    name = _remove_unsafe_characters(name[:_MAX_READ_CHARS])
    if ENCODED_WORD.search(name):
        with suppress(ValueError):
            name = _remove_unsafe_characters(decode_words(name))
    if ENCODED_WORD.search(name):
        # The word is malformed or was encoded twice. Workers and email clients must not try to decode it.
        name = name.replace("=?", "= ?")
    return name[:MAX_NAME].rstrip(INVISIBLE_PADDING)


def _remove_unsafe_characters(name: str) -> str:
    name = _DIRECTION_CONTROLS_AND_SURROGATES.sub("", name)
    return _SPACES_AND_CONTROLS.sub(" ", name).strip(INVISIBLE_PADDING)
