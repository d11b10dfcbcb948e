"""The base for tables that applications change directly, and that the test outbox cleans up or simulates."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Generator
from typing import Any

from outbox_mail.outbox.write.drivers import Rows, Statement
from outbox_mail.outbox.write.statements import run_statements, run_statements_async
from outbox_mail.testing.connections import is_async_sqlite, is_sync_sqlite, unwrap_async_connection, unwrap_connection

type _Statements = Generator[Statement, Rows, Any]


class RecordedTable(ABC):
    """Watches a module's statements on PostgreSQL, and answers them from memory on SQLite."""

    def build_wrappers(self) -> dict[str, Callable[..., Any]]:
        """Return the replacements for the functions with which the module runs its statements."""

        def run(handle: Any, statements: _Statements) -> Any:
            connection = unwrap_connection(handle)
            if is_sync_sqlite(connection):
                return self._run_in_memory(connection, statements)
            return run_statements(handle, self._watch(connection, statements))

        async def run_async(handle: Any, statements: _Statements) -> Any:
            connection = await unwrap_async_connection(handle)
            if is_async_sqlite(connection):
                return await connection.run_sync(self._run_in_memory, statements)
            connection = getattr(connection, "sync_connection", connection)
            return await run_statements_async(handle, self._watch(connection, statements))

        return {"run_statements": run, "run_statements_async": run_async}

    @abstractmethod
    def _record(self, connection: Any, statement: Statement) -> None:
        """Remember what a statement has changed in PostgreSQL."""

    @abstractmethod
    def _execute(self, connection: Any, statement: Statement) -> Rows:
        """Apply a statement in memory, and return its rows."""

    def _watch(self, connection: Any, statements: _Statements) -> _Statements:
        try:
            statement = next(statements)
            while True:
                rows = yield statement
                self._record(connection, statement)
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
