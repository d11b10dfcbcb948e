"""Reading rows that any language may have written: what Python can't represent must not stop a person from looking."""

from __future__ import annotations

import json
from datetime import UTC, datetime
from typing import Any, Final, TypeVar

from psycopg import Connection, Cursor, DataError
from psycopg.rows import RowFactory, dict_row
from psycopg.types.datetime import TimestamptzLoader
from psycopg.types.json import set_json_loads

from outbox_mail.outbox.db.json import from_json

FAR_FUTURE: Final = datetime.max.replace(tzinfo=UTC)
FAR_PAST: Final = datetime.min.replace(tzinfo=UTC)
_LONGEST_INTEGER: Final = 1000
Row = TypeVar("Row")


class _AnyTimestamp(TimestamptzLoader):
    """PostgreSQL's times reach to infinity both ways; they are read as the last or first that Python knows."""

    def load(self, data: Any) -> datetime:
        try:
            return super().load(data)
        except DataError:
            text = bytes(data)
            return FAR_PAST if text.startswith(b"-") or text.endswith(b"BC") else FAR_FUTURE


def columns(cursor: Cursor[dict[str, Any]], table: str) -> dict[str, bool]:
    """The columns of a table in their order, and whether this session's role may read each."""
    found = cursor.execute(
        """SELECT attname, has_column_privilege(attrelid, attnum, 'SELECT') AS readable FROM pg_attribute
            WHERE attrelid = %s::regclass AND attnum > 0 AND NOT attisdropped ORDER BY attnum""",
        [table],
    )
    return {row["attname"]: row["readable"] for row in found}


def dict_cursor(connection: Connection[Any]) -> Cursor[dict[str, Any]]:
    """A cursor whose rows are dicts, and that reads every value that the tables can hold."""
    return any_cursor(connection, dict_row)


def any_cursor(connection: Connection[Any], row_factory: RowFactory[Row]) -> Cursor[Row]:
    """The same with rows of another kind."""
    cursor = connection.cursor(row_factory=row_factory)
    cursor.adapters.register_loader("timestamptz", _AnyTimestamp)
    set_json_loads(_loads, cursor)
    return cursor


def _loads(text: str | bytes) -> Any:
    try:
        # A number that is too long becomes its digits: were all of it text, nothing could be hidden by its name.
        return json.loads(text, parse_int=_integer)
    except (ValueError, RecursionError):
        return from_json(text)


def _integer(digits: str) -> int | str:
    return int(digits) if len(digits) <= _LONGEST_INTEGER else digits
