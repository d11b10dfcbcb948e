"""Text functions for pluralizing nouns, suggesting spellings and sanitizing untrusted input."""

import re
from collections.abc import Callable, Iterable
from typing import Final
lazy import difflib


def format_quantity(count: int, noun: str) -> str:
    """Format a count with a noun that has a regular plural, such as "1 event" or "1,200 events"."""
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


def suggest_close_match(value: str, known: Iterable[str]) -> str:
    """Return a "Did you mean ...?" suggestion, or an empty string if no known name is similar."""
    by_folded_name = {name.casefold(): name for name in known}
    close = difflib.get_close_matches(value.casefold(), by_folded_name, n=1)
    return f"Did you mean {by_folded_name[close[0]]}?" if close else ""


_MAX_TEXT: Final = 300
MAX_REPLY_CHARS: Final = 800
"""The stored length of a mail server's reply. Large providers put the link to their advice at the end of a long one."""
_SECRET_PREFIX_LENGTH: Final = 24
"""The length of the prefix used to detect a secret that has been truncated."""


def make_printable(text: str, max_chars: int = _MAX_TEXT) -> str:
    """Replace control and formatting characters, collapse whitespace, and truncate to ``max_chars``."""
    kept = text[: 4 * max_chars]
    if not kept.isprintable():
        kept = "".join(character if character.isprintable() else " " for character in kept)
    line = " ".join(kept.split())
    return line if len(line) <= max_chars else line[: max_chars - 1] + "…"


def mask_secrets(text: str, secrets: Iterable[str]) -> str:
    """Replace each secret in ``text`` with ``***``, including a long secret that has been truncated."""
    for secret in filter(None, secrets):
        text = text.replace(secret, "***")
        if len(secret) > _SECRET_PREFIX_LENGTH and (cut := text.find(secret[:_SECRET_PREFIX_LENGTH])) >= 0:
            text = f"{text[:cut]}***"
    return text


HIDDEN: Final = "***"
MAX_CHARS: Final = 20_000
_URL_SECRET: Final = re.compile(r"://[^\s/?#'\"]*@")
_PAIR_SECRET: Final = re.compile(
    r"((?:password|passwd|pwd|secret|token|api_?key|authorization)['\"]?\s*[=:]\s*)(?:'[^']*'|\"[^\"]*\"|(?:bearer\s+|basic\s+)?[^\s,;&'\"]+)",
    re.IGNORECASE,
)
# A simple id, name or code, which none of the redaction patterns can match.
PLAIN_TEXT: Final = re.compile(r"[\w.-]{0,100}", re.ASCII)
_LETTER: Final = r"[^\s<>\"'(),:;\[\]\\@/]"
# Anchor at the start of a word. Trying every position in a long word would take seconds.
_ADDRESS: Final = re.compile(rf"(?<!{_LETTER}){_LETTER}+@(?=[^\s<>\"'(),;@]*\.[^\s<>\"'(),;@.])")
# PostgreSQL includes entire rows in these lines.
_DETAIL: Final = re.compile(r"^(DETAIL|CONTEXT): .*$", re.MULTILINE)


def redact_text(text: str) -> str:
    """Return the text with sensitive data masked.

    This covers passwords in URLs and key-value pairs, the part of an email address before the ``@``, and row
    contents in PostgreSQL error messages.
    """
    if PLAIN_TEXT.fullmatch(text):
        return text
    if len(text) > MAX_CHARS:
        text = f"{text[:MAX_CHARS]}… ({len(text)} characters)"
    if "DETAIL" in text or "CONTEXT" in text:
        text = _DETAIL.sub(rf"\1: {HIDDEN}", text)
    if "@" in text:
        text = _ADDRESS.sub(f"{HIDDEN}@", _URL_SECRET.sub(f"://{HIDDEN}@", text))
    return _PAIR_SECRET.sub(rf"\1{HIDDEN}", text)


def describe_exception(error: BaseException) -> str:
    """Return the class name and the redacted first line of an exception's message.

    Later lines are omitted, because database drivers and validation libraries quote whole rows and parameters there.
    """
    try:
        line = str(error).strip().partition("\n")[0]
    except Exception:  # noqa: BLE001 - a failing __str__ must not hide the original error
        line = ""
    return make_printable(f"{type(error).__name__}: {redact_text(line)}" if line else type(error).__name__)


# C0 and C1 controls, line separators, invisible characters and bidirectional overrides.
_UNSAFE_TO_DISPLAY: Final = re.compile(
    "[\\x00-\\x1f\\x7f-\\x9f\\u00ad\\u061c\\u200b-\\u200f\\u2028-\\u202e\\u2060-\\u206f\\ufeff\\ufff9-\\ufffb"
    "\\ud800-\\udfff\\U000e0000-\\U000e007f]"
)


# Persian, Indic scripts, Thai, Hebrew and emoji are written with these joiners, word breaks and direction marks.
_SPELLING_MARKS: Final = frozenset("\u061c\u200b\u200c\u200d\u200e\u200f\u2060")
# The flags of England, Scotland and Wales are a black flag followed by invisible tags.
_REGIONAL_FLAG: Final = "\U0001f3f4[\U000e0061-\U000e007a]{5}\U000e007f"
_FLAG_OR_UNSAFE: Final = re.compile(f"(?P<flag>{_REGIONAL_FLAG})|{_UNSAFE_TO_DISPLAY.pattern}")


def replace_control_characters(text: str, replace: Callable[[str], str]) -> str:
    """Pass each control or invisible character through ``replace``, unless it is part of a word or an emoji."""

    def substitute(match: re.Match[str]) -> str:
        if match["flag"] or _is_part_of_spelling(text, match.start()):
            return match[0]
        return replace(match[0])

    return _FLAG_OR_UNSAFE.sub(substitute, text)


def _is_part_of_spelling(text: str, index: int) -> bool:
    """Return whether an invisible character belongs to its neighbour. In ASCII text, it could only disguise a value."""
    if text[index] not in _SPELLING_MARKS:
        return False
    nearby = text[max(index - 1, 0) : index + 2]
    return not _UNSAFE_TO_DISPLAY.sub("", nearby).isascii()


def escape_control_characters(value: object) -> str:
    """Convert ``value`` to a string, replacing control characters with escape sequences."""
    return replace_control_characters(str(value), lambda character: ascii(character)[1:-1])


def format_size(size_bytes: int | None) -> str:
    """Format a file size in decimal units, such as "1.2 MB"."""
    if size_bytes is None:
        return "size unknown"
    for unit, unit_bytes in (("GB", 10**9), ("MB", 10**6), ("kB", 10**3)):
        if size_bytes >= unit_bytes:
            return f"{size_bytes / unit_bytes:,.1f} {unit}"
    return format_quantity(size_bytes, "byte")


def mask_local_parts(text: str) -> str:
    """Return the text with ``***`` for the part before the ``@`` of each email address."""
    return re.sub(r"(?:\"[^\"]*\"|[^\s<>\"'(),:;@]+)@", "***@", text)
