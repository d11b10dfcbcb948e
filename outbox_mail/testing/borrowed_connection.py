"""Runs the delivery core's SQL in the application's own transaction, which a test may never commit."""

import inspect
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, closing, nullcontext
from importlib import import_module
from typing import Any, Self

import psycopg
from psycopg.rows import tuple_row
from psycopg.sql import Literal
from psycopg.types.json import JsonbLoader

from outbox_mail.outbox.db.qualified_names import add_schema
from outbox_mail.outbox.write.drivers import locate_schema_on

Parameters = Sequence[Any] | Mapping[str, Any] | None


class BorrowedConnection:
    """Gives a SQLAlchemy or Django connection, with any driver, the methods of psycopg 3 that the core calls.

    The connection must be in a transaction.
    """

    def __init__(self, handle: Any) -> None:
        self._schema = locate_schema_on(handle)
        is_django = hasattr(handle, "settings_dict")
        self._connection = handle.connection if is_django else handle.connection.driver_connection

    def execute(self, sql: str, parameters: Parameters = None) -> _Cursor:
        """Run a statement, and return a cursor with its rows as tuples."""
        return _Cursor(self._run, None).execute(sql, parameters)

    def cursor(self, *, row_factory: Any) -> AbstractContextManager[_Cursor]:
        """Return a cursor for ``dict_row`` or ``class_row()``."""
        # A row factory accepts only psycopg's own cursor, so its class is taken from it.
        return nullcontext(_Cursor(self._run, inspect.getclosurevars(row_factory).nonlocals.get("cls", dict)))

    def transaction(self) -> AbstractContextManager[None]:
        """Do nothing, because the caller's transaction makes the block atomic."""
        return nullcontext()

    def _run(self, sql: str, parameters: Parameters) -> tuple[list[str], list[Any], int]:
        """Return the statement's column names, rows and row count."""
        sql = add_schema(sql, self._schema)
        # Other drivers cannot bind psycopg's types, such as Jsonb.
        if isinstance(parameters, Mapping):
            sql %= {name: Literal(value).as_string(None) for name, value in parameters.items()}
        elif parameters is not None:
            sql %= tuple(Literal(value).as_string(None) for value in parameters)
        with closing(self._open_cursor()) as cursor:
            cursor.execute(sql)
            if cursor.description is None:
                return [], [], cursor.rowcount
            return [column[0] for column in cursor.description], list(cursor.fetchall()), cursor.rowcount

    def _open_cursor(self) -> Any:
        """Open a cursor that parses jsonb, which Django's connections leave as text."""
        if isinstance(self._connection, psycopg.Connection):
            cursor = psycopg.Cursor(self._connection, row_factory=tuple_row)
            cursor.adapters.register_loader("jsonb", JsonbLoader)
            return cursor
        cursor = self._connection.cursor()
        if type(cursor).__module__.startswith("psycopg2."):
            import_module("psycopg2.extras").register_default_jsonb(cursor)
        return cursor


class _Cursor:
    def __init__(self, run: Callable[[str, Parameters], tuple[list[str], list[Any], int]], row_class: Any) -> None:
        self._run, self._row_class = run, row_class
        self._rows: list[Any] = []
        self.rowcount = 0

    def execute(self, sql: str, parameters: Parameters = None) -> Self:
        names, self._rows, self.rowcount = self._run(sql, parameters)
        if self._row_class:
            self._rows = [self._row_class(**dict(zip(names, row, strict=True))) for row in self._rows]
        return self

    def fetchall(self) -> list[Any]:
        return self._rows

    def __iter__(self) -> Iterator[Any]:
        return iter(self._rows)
