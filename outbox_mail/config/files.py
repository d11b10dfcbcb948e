"""The text of files that people write: templates, parameters, settings, secrets."""

from __future__ import annotations

import codecs
import re
import tomllib
from pathlib import Path
from typing import IO, Any, Final

from outbox_mail.errors import ConfigurationError

_UTF_16: Final = (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)
_MAX_BYTES: Final = 1_000_000
_LONG_KEY: Final = re.compile(r"""(?<![\w-])(?:(?:[\w-]++|"[^"\n]*+"|'[^'\n]*+')[ \t]*+\.[ \t]*+){100}""", re.ASCII)
"""tomllib's work grows with the square of a key's parts: a hundred thousand take minutes."""

_CURLY_QUOTE: Final = re.compile(r"^[ \t\w.-]++=[ \t]*+\[?+[ \t]*+[\u2018-\u201f\u00ab\u00bb]", re.MULTILINE)
"""Before a value. Word processors and chats write them."""


def text_of(content: bytes) -> str:
    """``content`` in UTF-8, with or without a byte-order mark, or in UTF-16 with one, as Windows saves it.

    Raises ``ValueError`` that says what is wrong with any other: its letters can only be guessed.
    """
    try:
        text = content.decode("utf-16" if content.startswith(_UTF_16) else "utf-8-sig")
    except UnicodeDecodeError as error:
        line = content.count(b"\n", 0, error.start) + 1
        raise ValueError(f"it is not UTF-8 (line {line}, byte {error.start})") from None
    if "\0" in text:
        # UTF-16 without a mark reads as UTF-8, with one behind each letter.
        raise ValueError("it is not UTF-8 (it holds NUL characters)")
    return text


def read_at_most(file: IO[bytes], most_bytes: int) -> bytes:
    """All of ``file``. Raises ``ValueError`` when it has more bytes; it may be a pipe or a device without an end."""
    content = file.read(most_bytes + 1)
    if len(content) > most_bytes:
        raise ValueError(f"it is larger than {most_bytes} bytes")
    return content


def content_of(path: Path, most_bytes: int = _MAX_BYTES) -> bytes:
    """All bytes of the file at ``path``. Raises ``OSError``, or ``ValueError`` as ``read_at_most``."""
    with path.open("rb") as file:
        return read_at_most(file, most_bytes)


def values_of_toml(text: str) -> dict[str, Any]:
    """What TOML says. Raises ``ValueError`` with the line, also for what would take minutes or the whole stack."""
    if found := _LONG_KEY.search(text):
        raise ValueError(f"a key has more than 100 parts (at line {text.count(chr(10), 0, found.start()) + 1})")
    try:
        return tomllib.loads(text)
    except RecursionError:
        raise ValueError("it is nested too deep") from None
    except tomllib.TOMLDecodeError as error:
        if _CURLY_QUOTE.search(text):
            raise ValueError(f"{error}: write straight quotes") from None
        raise


def toml_of(path: Path, meant: str) -> dict[str, Any]:
    """What a TOML file says. Raises ``ConfigurationError`` when it can't be read; ``meant`` is the file that should."""
    try:
        content = content_of(path)
    except FileNotFoundError:
        raise ConfigurationError(f"{path}: it is not there. Name {meant}") from None
    except OSError as error:
        raise ConfigurationError(f"{path}: it can't be read ({type(error).__name__}). Check path and rights") from None
    except ValueError as error:
        raise ConfigurationError(f"{path}: {error}. Name {meant}") from None
    try:
        return values_of_toml(text_of(content))
    except ValueError as error:
        raise ConfigurationError(f"{path}: it is no TOML ({error})") from None
