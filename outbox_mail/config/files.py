"""Read user-edited files (templates, parameters, settings and secrets) with size and encoding checks."""

import re
from pathlib import Path
from typing import IO, Any, Final
lazy import tomllib

lazy import webencodings

from outbox_mail.errors import ConfigurationError

_MAX_BYTES: Final = 1_000_000
_LONG_KEY: Final = re.compile(r"""(?<![\w-])(?:(?:[\w-]++|"[^"\n]*+"|'[^'\n]*+')[ \t]*+\.[ \t]*+){100}""", re.ASCII)
"""Matches a dotted key with over 100 parts. tomllib parses such keys in quadratic time, which can take minutes."""

_CURLY_QUOTE: Final = re.compile(r"^[ \t\w.-]++=[ \t]*+\[?+[ \t]*+[\u2018-\u201f\u00ab\u00bb]", re.MULTILINE)
"""A curly quote at the start of a value, as inserted by word processors and chat apps."""


def decode_text(content: bytes) -> str:
    """Decode UTF-8, or UTF-16 with a byte order mark as saved by Windows. Raises ``ValueError`` for anything else."""
    try:
        text: str = webencodings.decode(content, "utf-8", errors="strict")[0]
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        raise ValueError(f"the file is not UTF-8 (line {line}, byte {error.start})") from None
    if "\0" in text:
        # UTF-32, and UTF-16 without a byte order mark, can decode without an error.
        raise ValueError("the file is not UTF-8 (it contains NUL characters)")
    return text


def read_with_size_limit(file: IO[bytes], max_bytes: int) -> bytes:
    """Return the content of an open file, or raise ``ValueError`` if it is larger than ``max_bytes``.

    Reading stops at the limit, so an endless pipe or device cannot exhaust memory.
    """
    content = file.read(max_bytes + 1)
    if len(content) > max_bytes:
        raise ValueError(f"the file is larger than {max_bytes} bytes")
    return content


def read_file(path: Path, max_bytes: int = _MAX_BYTES) -> bytes:
    """Return the content of a file. Raises ``OSError`` if it is unreadable, or ``ValueError`` if it is too large."""
    with path.open("rb") as file:
        return read_with_size_limit(file, max_bytes)


def describe_read_error(error: OSError | ValueError) -> str:
    """Return why ``read_file()`` or ``decode_text()`` failed, without the file's path or content."""
    return (error.strerror if isinstance(error, OSError) else str(error)) or type(error).__name__


def parse_toml(text: str) -> dict[str, Any]:
    """Parse TOML text. Raises ``ValueError`` if the text is invalid or too deeply nested to parse safely."""
    if found := _LONG_KEY.search(text):
        raise ValueError(
            f"a key has more than 100 parts (at line {text.count(chr(10), 0, found.start()) + 1}). Shorten the key"
        )
    try:
        return tomllib.loads(text)
    except RecursionError:
        raise ValueError("values are nested too deeply. Use fewer levels of arrays and tables") from None
    except tomllib.TOMLDecodeError as error:
        if _CURLY_QUOTE.search(text):
            raise ValueError(f"{error}: the file contains curly quotes. Replace them with straight quotes") from None
        raise


def read_toml(path: Path, description: str) -> dict[str, Any]:
    """Read and parse a TOML file, raising ``ConfigurationError`` on failure.

    ``description`` is used in error messages to tell the user what kind of file is expected.
    """
    try:
        text = decode_text(read_file(path))
    except FileNotFoundError:
        raise ConfigurationError(f"{path}: the file does not exist. Specify {description}") from None
    except OSError as error:
        raise ConfigurationError(
            f"{path}: cannot read the file ({describe_read_error(error)}). Check the path and permissions"
        ) from None
    except ValueError as error:
        raise ConfigurationError(f"{path}: {error}. Specify {description}, saved as UTF-8") from None
    try:
        return parse_toml(text)
    except ValueError as error:
        raise ConfigurationError(f"{path}: invalid TOML ({error})") from None
