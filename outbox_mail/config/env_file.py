"""Read ``.env`` files. Errors give the line number but never the value, which may be a secret."""

import io
import re
from collections import ChainMap
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from dotenv.parser import Binding, parse_stream

from outbox_mail.config.files import decode_text, read_file
from outbox_mail.errors import ConfigurationError

_SYNTAX_ADVICE: Final = "expected NAME=value. Close any quotes, remove shell commands, and start comments with #"
_NAME: Final = re.compile(r"[A-Za-z_][\w.-]*", re.ASCII)
# Passwords and hashes often contain a dollar sign, so without braces only a separate upper-case word is a reference.
_REFERENCE: Final = re.compile(
    r"\\[$`]|\$\{(?P<braced>\w+)(?::-(?P<default>[^${}]*))?\}|(?<![\w$])\$(?P<bare>[A-Z][A-Z0-9_]++)\b"
    r"|(?P<shell>\$\{|(?<![^/:])(?:\$\(|`))"
)
_WINDOWS_PATH: Final = re.compile(r'"([A-Za-z]:|\.\.?)\\')
_CURLY_QUOTE: Final = re.compile(r"[\u2018-\u201f].*[\u2018-\u201f]")
_MAX_VALUE_CHARACTERS: Final = 100_000


def read_env_file(path: Path, environment: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that a file defines, or raise ``ConfigurationError``.

    References such as ``${NAME}`` are resolved from earlier lines, and then from ``environment``.
    """
    try:
        text = decode_text(read_file(path))
    except OSError as error:
        raise ConfigurationError(f"--env-file {path}: {error.strerror}. Check the path and permissions") from None
    except ValueError as error:
        raise ConfigurationError(f"--env-file {path}: {error}. Specify a UTF-8 file of NAME=value lines") from None
    variables: dict[str, str] = {}
    known = ChainMap(variables, dict(environment))
    # dotenv_values() would skip invalid lines, empty undefined references and expand a password in single quotes.
    for binding in parse_stream(io.StringIO(text, newline=None)):
        try:
            variables.update(_read_binding(binding, known))
        except ValueError as error:
            source, line = binding.original
            line += source.removesuffix(source.lstrip()).count("\n")
            raise ConfigurationError(f"--env-file {path}, line {line}: {error}") from None
    return variables


def _read_binding(binding: Binding, known: Mapping[str, str]) -> dict[str, str]:
    """Return the variable that a statement defines, if any. Raises ``ValueError`` if the statement is invalid."""
    name, value = binding.key, binding.value
    if binding.error:
        raise ValueError(_SYNTAX_ADVICE)
    # Docker uses a name without a value to pass a variable through.
    if name is None or (value is None and name in known):
        return {}
    if value is None or not _NAME.fullmatch(name):
        raise ValueError(_SYNTAX_ADVICE)
    source = binding.original.string.partition("=")[2].lstrip()
    if source.startswith("'"):
        return {name: value}
    if not source.startswith('"') and _CURLY_QUOTE.fullmatch(value):
        raise ValueError("the value is in curly quotes. Replace them with straight quotes")
    if _WINDOWS_PATH.match(source) and not value.isprintable():
        raise ValueError("a backslash in double quotes starts an escape sequence. Put the path in single quotes")
    return {name: _expand_references(value, known)}


def _expand_references(value: str, known: Mapping[str, str]) -> str:
    length = 0

    def resolve(match: re.Match[str]) -> str:
        nonlocal length
        if match["shell"]:
            raise ValueError("shell substitutions are not supported. Use a literal value in single quotes")
        if not (name := match["braced"] or match["bare"]):
            return match[0].removeprefix("\\")
        if name not in known and match["default"] is None:
            raise ValueError(
                "the value refers to a variable that is not set. Set it first, or use single quotes for a literal $"
            )
        replacement = known.get(name) or match["default"] or ""
        if (length := length + len(replacement)) > _MAX_VALUE_CHARACTERS:
            raise ValueError(f"the value expands to more than {_MAX_VALUE_CHARACTERS} characters. Shorten it")
        return replacement

    return _REFERENCE.sub(resolve, value)
