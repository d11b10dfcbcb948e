"""Turn a subject, or the part of one that a customer quotes, into search terms.

The index stores a digest of each word, because database roles that may not read parameters can read the index.
"""

import base64
import hashlib
import re
import unicodedata
from functools import lru_cache
from itertools import pairwise
from typing import Final

from outbox_mail.constants import MAX_SUBJECT_CHARS

# The leading tab sets these terms apart from addresses, their words and provider ids, which never start with one.
SUBJECT_INDEXED_TERM: Final = "\t"
"""The term of every index entry whose subject has been examined, even if it is secret or has no words."""
HAS_SUBJECT_SQL: Final = f"s.words @@ $$'{SUBJECT_INDEXED_TERM}'$$::tsquery"
"""SQL that tests whether the subject of the index entry ``s`` has been examined."""
SUBJECT_TERMS_SQL: Final = f"""ARRAY(
    SELECT term FROM unnest(tsvector_to_array(s.words)) term WHERE starts_with(term, '{SUBJECT_INDEXED_TERM}'))"""
"""SQL for the array of subject terms in the index entry ``s``."""
DIGEST_CHARS: Final = 8

# Kana and Han characters. Chinese and Japanese have no spaces, so each pair of these characters counts as a word.
_UNSPACED: Final = r"\u3005\u3041-\u30fa\u30fc-\u30ff\u3400-\u9fff\U00020000-\U0003ffff"
_WORD: Final = re.compile(rf"[a-z0-9]+|[^\W_a-z0-9{_UNSPACED}]+")
_UNSPACED_RUN: Final = re.compile(rf"[{_UNSPACED}]+")
_WORD_PART: Final = re.compile(rf"[a-z]+|[0-9]+|[{_UNSPACED}]")
"""The parts that are indexed in addition to whole words, such as the number in "INV1042"."""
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
    text = _normalize(subject[:MAX_SUBJECT_CHARS])
    words = {*_split_words(text), *_WORD_PART.findall(text)}
    return [SUBJECT_INDEXED_TERM, *map(_build_term, words)]


def build_subject_tsquery(quoted: str) -> str:
    """Build a ``tsquery`` for the subjects that contain every quoted word, ignoring prefixes such as "Re:".

    The result is empty if the text has no letters or digits.
    """
    text = _normalize(quoted)
    words = _split_words(_REPLY_PREFIXES.sub("", text, count=1))
    if not words:
        words = _split_words(text)
    return " & ".join(f"'{_build_term(word)}'" for word in sorted(set(words)))


def _split_words(text: str) -> list[str]:
    words: list[str] = _WORD.findall(text)
    for run in _UNSPACED_RUN.findall(text):
        if len(run) == 1:
            words.append(run)
        else:
            words.extend(first + second for first, second in pairwise(run))
    return words


def _normalize(text: str) -> str:
    """Return the text in lowercase and without accents or symbols."""
    if text.isascii():
        return text.lower()
    # Decomposition turns symbols such as ™ and № into letters, which would join the adjacent word.
    for character in set(text):
        if unicodedata.category(character) == "So":
            text = text.replace(character, " ")
    decomposed = unicodedata.normalize("NFKD", text).casefold().replace("\N{LATIN SMALL LETTER DOTLESS I}", "i")
    return "".join(character for character in decomposed if not unicodedata.combining(character))


@lru_cache(maxsize=4096)
def _build_term(word: str) -> str:
    digest = base64.b64encode(hashlib.sha256(word.encode()).digest()).decode()
    return SUBJECT_INDEXED_TERM + digest[:DIGEST_CHARS]
