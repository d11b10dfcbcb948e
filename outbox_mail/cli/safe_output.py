"""Escape control characters in everything that a command prints, so that stored data cannot control the terminal."""

import re
import sys
from collections.abc import Callable, Iterable
from contextlib import redirect_stderr, redirect_stdout
from functools import wraps
from typing import Any, Final, TextIO, cast

_CONTROLS: Final = r"[\x00-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f]|\r(?!\n)"
_UNSAFE_IN_FILES: Final = re.compile(_CONTROLS)
# A saved email body may need its bidirectional controls, but in a terminal they can disguise the surrounding text.
_UNSAFE_IN_TERMINALS: Final = re.compile(rf"{_CONTROLS}|[\u202a-\u202e\u2066-\u2069]")


def escape_terminal_controls(text: str, *, terminal: bool = True) -> str:
    """Return ``text`` with its control characters escaped, except for tabs and line breaks."""
    unsafe = _UNSAFE_IN_TERMINALS if terminal else _UNSAFE_IN_FILES
    return unsafe.sub(_escape_match, text)


def _escape_match(match: re.Match[str]) -> str:
    return match[0].encode("unicode_escape").decode("ascii")


class EscapingStream:
    """A text stream that escapes control characters and writes the result to another stream."""

    def __init__(self, target: TextIO) -> None:
        self.target, self._terminal = target, target.isatty()

    def write(self, text: str) -> int:
        """Write ``text`` with its control characters escaped, and return its original length."""
        self.target.write(escape_terminal_controls(text, terminal=self._terminal))
        return len(text)

    def writelines(self, lines: Iterable[str]) -> None:
        """Write each line with its control characters escaped."""
        for line in lines:
            self.write(line)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.target, name)


def get_unescaped_stream(stream: TextIO) -> TextIO:
    """Return the underlying stream, for a writer that produces its own colours or cursor movements."""
    return stream.target if isinstance(stream, EscapingStream) else stream


def escape_command_output(command: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a command so that its standard output and standard error are escaped while it runs."""

    @wraps(command)
    def run(*arguments: Any, **options: Any) -> Any:
        out = cast("TextIO", EscapingStream(sys.stdout))
        err = cast("TextIO", EscapingStream(sys.stderr))
        with redirect_stdout(out), redirect_stderr(err):
            return command(*arguments, **options)

    return run


def write_bytes(data: bytes) -> None:
    """Write a file's content to standard output. The bytes are unchanged unless the output is a terminal."""
    if sys.stdout.isatty():
        sys.stdout.write(escape_terminal_controls(data.decode("utf-8", "backslashreplace")))
    else:
        sys.stdout.buffer.write(data)
