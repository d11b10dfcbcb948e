"""Keeps the suppressions that a test adds from later tests, and stands in for their table on SQLite."""

import time
from collections.abc import Callable, Generator
from contextlib import suppress
from typing import Any, Final, NamedTuple
from uuid import UUID

import psycopg

from outbox_mail.mail.suppressions import ADD_SQL, FIND_SQL
from outbox_mail.outbox.db.qualifying_cursor import use_qualifying_cursors
from outbox_mail.outbox.write.drivers import Rows, Statement
from outbox_mail.outbox.write.statements import run_statements, run_statements_async
from outbox_mail.testing.connections import (
    get_database_url,
    is_async_sqlite,
    is_sync_sqlite,
    unwrap_async_connection,
    unwrap_connection,
)
from outbox_mail.testing.sqlite_outbox import SqliteOutbox

type _Statements = Generator[Statement, Rows, Any]

# Locked rows are skipped, so that a transaction left open does not block the next test.
_DELETE_SQL: Final = """
    DELETE FROM email_suppressions WHERE address IN (
        SELECT address FROM email_suppressions WHERE address = ANY (%s) AND source = 'application'
        FOR UPDATE SKIP LOCKED)"""


class _Row(NamedTuple):
    key: str
    reason: str
    source: str
    created_epoch: str


class _Change(NamedTuple):
    id: UUID
    key: str
    row: _Row | None
    """None if the entry was removed."""


class RecordedSuppressions:
    """Runs the statements of ``get_suppression()``, ``add_suppression()`` and ``remove_suppression()``."""

    def __init__(self, sqlite: SqliteOutbox) -> None:
        self._sqlite = sqlite
        self._changes: Final[list[_Change]] = []
        self._added_keys: Final[dict[str, list[str]]] = {}
        """The keys that were added in PostgreSQL, by database URL."""

    def build_wrappers(self) -> dict[str, Callable[..., Any]]:
        """Return the replacements for the functions that ``outbox_mail.mail.suppressions`` calls."""

        def run(handle: Any, statements: _Statements) -> Any:
            connection = unwrap_connection(handle)
            if is_sync_sqlite(connection):
                return self._run_in_memory(connection, statements)
            return run_statements(handle, self._record_additions(connection, statements))

        async def run_async(handle: Any, statements: _Statements) -> Any:
            connection = await unwrap_async_connection(handle)
            if is_async_sqlite(connection):
                return await connection.run_sync(self._run_in_memory, statements)
            connection = getattr(connection, "sync_connection", connection)
            return await run_statements_async(handle, self._record_additions(connection, statements))

        return {"run_statements": run, "run_statements_async": run_async}

    def delete_committed_rows(self) -> None:
        """Delete the entries that the test has added in PostgreSQL."""
        for url, keys in self._added_keys.items():
            # A test may have dropped its database by now.
            with suppress(psycopg.Error), psycopg.connect(url, autocommit=True) as connection:
                use_qualifying_cursors(connection)
                connection.execute(_DELETE_SQL, [keys])

    def _record_additions(self, connection: Any, statements: _Statements) -> _Statements:
        try:
            statement = next(statements)
            while True:
                rows = yield statement
                if statement.sql == ADD_SQL:
                    self._added_keys.setdefault(get_database_url(connection), []).append(statement.parameters["key"])
                statement = statements.send(rows)
        except StopIteration as finished:
            return finished.value

    def _run_in_memory(self, connection: Any, statements: _Statements) -> Any:
        try:
            statement = next(statements)
            while True:
                statement = statements.send(self._execute(connection, statement))
        except StopIteration as finished:
            return finished.value

    def _execute(self, connection: Any, statement: Statement) -> Rows:
        rows = {each.key: each.row for each in self._changes if self._sqlite.committed.get(each.id, True)}
        given = statement.parameters
        if statement.sql == FIND_SQL:
            return [row for key in {given["shared_key"], given["key"]} if (row := rows.get(key))]
        current, row = rows.get(given["key"]), None
        if statement.sql == ADD_SQL:
            if current and current.reason not in given["weaker_kinds"].split():
                return []
            created_epoch = current.created_epoch if current else str(time.time())
            row = _Row(given["key"], given["kind"], given["source"], created_epoch)
        self._changes.append(_Change(self._sqlite.track_change(connection), given["key"], row))
        return []
