"""Many rows at once by COPY, where the driver can do that in the producer's own transaction.

Source of the format: https://www.postgresql.org/docs/current/sql-copy.html ("Text Format").
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache
from typing import Final

from outbox_mail.outbox.write.table_spec import Row, WrittenTable

_NULL: Final = r"\N"
_ESCAPES: Final = str.maketrans({"\\": r"\\", "\n": r"\n", "\r": r"\r", "\t": r"\t"})
_LINES_AT_ONCE: Final = 32
"""Some ten kilobytes: a socket takes them without waiting, and the server reads while the next ones are made."""


@lru_cache(maxsize=256)
def copy_sql(table: WrittenTable, columns: tuple[str, ...]) -> str:
    """The statement for lines of these columns."""
    names = ", ".join(f'"{name}"' for name in columns)
    return f"COPY {table.name} ({names}) FROM STDIN (ENCODING 'UTF8')"


def copy_data(table: WrittenTable, rows: Sequence[Row], columns: tuple[str, ...]) -> Iterator[bytes]:
    """The lines, some at a time, made when they are asked for."""
    fields = [(name, _json if name in table.json else _text, table.defaults.get(name, _NULL)) for name in columns]
    for start in range(0, len(rows), _LINES_AT_ONCE):
        yield b"".join([_line(row, fields) for row in rows[start : start + _LINES_AT_ONCE]])


def _line(row: Row, fields: Sequence[tuple[str, Callable[[str], str], str]]) -> bytes:
    texts = [escaped(row[name]) if name in row else absent for name, escaped, absent in fields]
    return ("\t".join(texts) + "\n").encode()


def _json(text: str) -> str:
    # JSON writes all else that a line can't hold with backslashes itself.
    return text.replace("\\", r"\\")


def _text(text: str) -> str:
    return text.translate(_ESCAPES) if "\\" in text or not text.isprintable() else text
