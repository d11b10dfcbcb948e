"""Turn a subject, or the part of one that a customer quotes, into search terms.

The index stores a digest of each word, because database roles that may not read parameters can read the index.
"""

from __future__ import annotations

import base64
import hashlib
import re
import unicodedata
from functools import lru_cache
from typing import Final

from outbox_mail.constants import MAX_SUBJECT_CHARS

# The leading tab sets these terms apart from addresses, their words and provider ids, which never start with one.
SUBJECT_INDEXED_TERM: Final = "\t"
"""The term of every index entry whose subject has been examined, even if it is secret or has no words."""
HAS_SUBJECT_SQL: Final = f"s.words @@ $$'{SUBJECT_INDEXED_TERM}'$$::tsquery"
"""SQL that tests whether the subject of the index entry ``s`` has been examined."""
DIGEST_CHARS: Final = 8

# Chinese and Japanese put no space around a number, so a word also ends where ASCII meets other letters.
_WORD: Final = re.compile(r"[a-z0-9]+|[^\W_a-z0-9]+")
_REPLY_PREFIXES: Final = re.compile(
    r"""(?: \s* (?:
        (?:subject|re|fwd?|aw|wg|sv|vs|vb|tr|rv|res|enc|r|i|antw|odp|pd|ynt|ilt|回复|回覆|答复|转发|返信|転送)
            \s? (?:\[\d+\])? :
        | \[(?:ext|external|spam)\]
    ))*""",
    re.VERBOSE,
)


def build_subject_terms(subject: str) -> list[str]:
    """Return the terms that the index stores for a subject."""
    words = set(_WORD.findall(_normalize(subject[:MAX_SUBJECT_CHARS])))
    return [SUBJECT_INDEXED_TERM, *map(_build_term, words)]


def build_subject_tsquery(quoted: str) -> str:
    """Build a ``tsquery`` for the subjects that contain every quoted word, ignoring prefixes such as "Re:".

    The result is empty if the text has no letters or digits.
    """
    text = _normalize(quoted)
    words = _WORD.findall(_REPLY_PREFIXES.sub("", text, count=1))
    if not words:
        words = _WORD.findall(text)
    return " & ".join(f"'{_build_term(word)}'" for word in sorted(set(words)))


def _normalize(text: str) -> str:
    """Return the text in lowercase and without accents."""
    if text.isascii():
        return text.lower()
    decomposed = unicodedata.normalize("NFKD", text).casefold().replace("\N{LATIN SMALL LETTER DOTLESS I}", "i")
    return "".join(character for character in decomposed if not unicodedata.combining(character))


@lru_cache(maxsize=4096)
def _build_term(word: str) -> str:
    digest = base64.b64encode(hashlib.sha256(word.encode()).digest()).decode()
    return SUBJECT_INDEXED_TERM + digest[:DIGEST_CHARS]
