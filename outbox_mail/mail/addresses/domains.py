"""Lowercase internationalized domains and detect ambiguous or confusable letters in them."""

from __future__ import annotations

import re
from typing import Final

_DOTS: Final = re.compile("[.\u3002\uff0e\uff61]")
_TURKISH: Final = re.compile("[ğĞşŞıİəƏ]")
_NON_TURKIC_TLD: Final = re.compile(r"(?!tr|az)[a-z]{2}", re.IGNORECASE)
"""Country TLDs where a capital I always lowercases to i."""

_WRITTEN_WITH_I: Final = frozenset(
    {"gmail.com", "googlemail.com", "hotmail.com", "icloud.com", "live.com", "mail.com", "mail.ru", "windowslive.com"}
)
_HOMOGLYPHS: Final = str.maketrans("авекмнорстухіјѕԁһӏαεικνορτυχ", "abekmhopctyxijsdhlaeiknoptux")
"""Cyrillic and Greek letters that look like Latin ones in either case."""
_LATIN: Final = re.compile("[a-z]")


def lowercase_domain(domain: str) -> str:
    """Lowercase a domain by the rules of its script: İ becomes i, and Σ at the end of a label becomes ς.

    The IDNA mapping (UTS 46) would produce different domains: an i with a combining dot, or a misspelled Greek word.
    """
    labels = [label.lower().replace("i\u0307", "i") for label in _DOTS.split(domain)]
    return ".".join(labels)


def find_ambiguous_capital(domain: str) -> str | None:
    """Return an error message if the domain has an ambiguous capital I (ı in Turkish, i elsewhere)."""
    labels = _DOTS.split(domain)
    for label in labels:
        if (
            "I" in label
            and not label.isascii()
            and (_TURKISH.search(label) or not _NON_TURKIC_TLD.fullmatch(labels[-1]))
        ):
            return "the domain has a capital I, which may be an i or an ı"
    return None


def find_confusable_letter(domain: str) -> str | None:
    """Return an error message if the lowercase domain is a lookalike of a more likely one."""
    if "i\u0307" in domain:
        return "the domain has an i with a combining dot (U+0307)"
    if "ı" in domain and (domain.replace("ı", "i") in _WRITTEN_WITH_I or "ı" in domain.rpartition(".")[2]):
        return "the domain has a dotless ı (U+0131) where an i is expected"
    for label in domain.split("."):
        if not label.isascii() and _LATIN.search(label) and label.translate(_HOMOGLYPHS).isascii():
            other = next(letter for letter in label if not letter.isascii())
            return f"the domain mixes Latin letters with a letter of another script (U+{ord(other):04X})"
    return None
