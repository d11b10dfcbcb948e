"""A Jinja2 lexer that several threads can use at once."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

from jinja2.lexer import TOKEN_FLOAT, Lexer, Token

_FLOAT_TEXT: Final = "float_text"


class ThreadSafeLexer(Lexer):
    """Converts float literals with ``float()``.

    Jinja2 uses ``ast.literal_eval()``, which can raise ``SystemError`` on Python 3.11.7 if another thread is parsing
    Python source.
    """

    def wrap(
        self, stream: Iterable[tuple[int, str, str]], name: str | None = None, filename: str | None = None
    ) -> Iterator[Token]:
        """Convert the values of the raw tokens in ``stream``."""
        # Jinja2 leaves tokens of an unknown type unchanged.
        renamed = ((line, _FLOAT_TEXT if kind == TOKEN_FLOAT else kind, text) for line, kind, text in stream)
        for token in super().wrap(renamed, name, filename):
            yield Token(token.lineno, TOKEN_FLOAT, float(token.value)) if token.type == _FLOAT_TEXT else token  # type: ignore[arg-type]
