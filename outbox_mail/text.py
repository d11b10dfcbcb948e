"""Spelling suggestions, and sanitizing of untrusted text for rows, logs and terminals."""

from __future__ import annotations

import difflib
from collections.abc import Iterable
from typing import Final


def did_you_mean(value: str, known: Iterable[str]) -> str:
    """The question with the known name that ``value`` is closest to; empty when it resembles none."""
    by_letters = {name.casefold(): name for name in known}
    close = difflib.get_close_matches(value.casefold(), by_letters, n=1)
    return f"Did you mean {by_letters[close[0]]}?" if close else ""


_MAX_TEXT: Final = 300
_TELLING: Final = 24
"""So many characters of a long secret tell that the rest is it, too."""


def printable(text: str) -> str:
    """``text`` without control and formatting characters, with single spaces, cut to 300 characters."""
    kept = text[: 4 * _MAX_TEXT]
    if not kept.isprintable():
        kept = "".join(character if character.isprintable() else " " for character in kept)
    line = " ".join(kept.split())
    return line if len(line) <= _MAX_TEXT else line[: _MAX_TEXT - 1] + "…"


def without(text: str, secrets: Iterable[str]) -> str:
    """``text`` with ``***`` for each of ``secrets``, and for the beginning of a long one with which it is cut off."""
    for secret in filter(None, secrets):
        text = text.replace(secret, "***")
        if len(secret) > _TELLING and (cut := text.find(secret[:_TELLING])) >= 0:
            text = f"{text[:cut]}***"
    return text
