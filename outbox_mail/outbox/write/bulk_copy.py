"""Bulk inserts with COPY, for drivers that support it in the producer's own transaction.

Source of the format: https://www.postgresql.org/docs/current/sql-copy.html ("Text Format").
"""

from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache
from typing import Final

from outbox_mail.outbox.write.table_spec import Row, TableSpec

_NULL: Final = r"\N"
_ESCAPES: Final = str.maketrans({"\\": r"\\", "\n": r"\n", "\r": r"\r", "\t": r"\t"})
_LINES_PER_CHUNK: Final = 32
"""The number of rows per chunk. A chunk fits in the socket buffer, so the server reads it while the next is encoded."""


@lru_cache(maxsize=256)
def build_copy_sql(table: TableSpec, columns: tuple[str, ...]) -> str:
    """Return the COPY statement for these columns."""
    names = ", ".join(f'"{name}"' for name in columns)
    return f"COPY {table.name} ({names}) FROM STDIN (ENCODING 'UTF8')"


def iter_copy_chunks(table: TableSpec, rows: Sequence[Row], columns: tuple[str, ...]) -> Iterator[bytes]:
    """Encode rows in COPY text format and yield them in chunks."""
    fields = [
        (name, _escape_json if name in table.json else _escape_text, table.defaults.get(name, _NULL))
        for name in columns
    ]
    for start in range(0, len(rows), _LINES_PER_CHUNK):
        yield b"".join([_encode_copy_row(row, fields) for row in rows[start : start + _LINES_PER_CHUNK]])


def _encode_copy_row(row: Row, fields: Sequence[tuple[str, Callable[[str], str], str]]) -> bytes:
    texts = [escape(row[name]) if name in row else default for name, escape, default in fields]
    return ("\t".join(texts) + "\n").encode()


def _escape_json(text: str) -> str:
    # JSON already escapes tabs and line breaks.
    return text.replace("\\", r"\\")


def _escape_text(text: str) -> str:
    if "\\" in text or not text.isprintable():
        return text.translate(_ESCAPES)
    return text
