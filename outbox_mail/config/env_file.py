"""Read ``.env`` files. Errors give the line number but never the value, which may be a secret."""

import re
from collections import ChainMap
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from outbox_mail.config.files import decode_text, read_file
from outbox_mail.errors import ConfigurationError

# python-dotenv is not used, because its versions disagree about comments and backslashes in values.
_ASSIGNMENT: Final = re.compile(
    r"""
    (?>(?:export[^\S\n]++)?) (?P<name_quote>'?) (?P<name>[^\s=\#']++) (?P=name_quote)
    (?>(?:
        [^\S\n]*+ = [^\S\n]*+
        (?P<value>
            ' (?>(?:[^'\\]|\\[\s\S])*) '
          | " (?>(?:[^"\\]|\\[\s\S])*) "
            # Without quotes, only a hash sign after whitespace starts a comment.
          | (?!['"]) (?>(?:[^\S\n]*+ (?!(?<=\s)\#) \S++)*)
        )
    )?)
    [^\S\n]*+ (?:\#.*)? $
    """,
    re.VERBOSE | re.MULTILINE,
)
_NEXT_STATEMENT: Final = re.compile(r"^[^\S\n]*+(?=[^\s#])", re.MULTILINE)
_SINGLE_QUOTED_ESCAPE: Final = re.compile(r"\\([\\'])")
_DOUBLE_QUOTED_ESCAPE: Final = re.compile(r"""\\[\\'"abfnrtv]""")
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
    text = text.replace("\r\n", "\n").replace("\r", "\n")
    position = 0
    while statement := _NEXT_STATEMENT.search(text, position):
        try:
            assignment = _ASSIGNMENT.match(text, statement.end())
            if assignment is None:
                raise ValueError(_SYNTAX_ADVICE)  # noqa: TRY301 - reported like the other errors in a line
            variables.update(_parse_assignment(assignment["name"], assignment["value"], known))
        except ValueError as error:
            line = text.count("\n", 0, statement.end()) + 1
            raise ConfigurationError(f"--env-file {path}, line {line}: {error}") from None
        position = assignment.end()
    return variables


def _parse_assignment(name: str, source: str | None, known: Mapping[str, str]) -> dict[str, str]:
    # Docker uses a name without a value to pass a variable through.
    if source is None and name in known:
        return {}
    if source is None or not _NAME.fullmatch(name):
        raise ValueError(_SYNTAX_ADVICE)
    if source.startswith("'"):
        return {name: _SINGLE_QUOTED_ESCAPE.sub(r"\1", source[1:-1])}
    value = source
    if source.startswith('"'):
        value = _DOUBLE_QUOTED_ESCAPE.sub(lambda escape: escape[0].encode().decode("unicode_escape"), source[1:-1])
    elif _CURLY_QUOTE.fullmatch(value):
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
