"""Follows the commits, rollbacks and savepoints of SQLAlchemy and Django connections to SQLite."""

from collections.abc import Callable, Iterable
from contextlib import ExitStack
from typing import Any
from unittest.mock import patch
from uuid import UUID

from sqlalchemy import event


class TransactionTracker:
    """Tracks which messages were written in each transaction of a SQLite connection.

    Once a message is committed or rolled back, ``committed[id]`` is set to True or False respectively.
    """

    def __init__(self, connection: Any, committed: dict[UUID, bool], cleanup: ExitStack) -> None:
        self._connection, self._committed, self._cleanup = connection, committed, cleanup
        self._pending: list[UUID] = []
        self._is_django = hasattr(connection, "vendor")
        if self._is_django:
            self._watch_django()
        else:
            self._watch_sqlalchemy()

    def add(self, ids: Iterable[UUID]) -> None:
        """Add messages to the current transaction, or commit them at once in autocommit mode."""
        if self._is_django:
            self._connection.validate_no_broken_transaction()
            autocommit = self._connection.get_autocommit()
        else:
            # Like the INSERT that it stands for, this begins a transaction, and fails on an unusable connection.
            self._connection.exec_driver_sql("SELECT 1").close()
            autocommit = self._connection._is_autocommit_isolation()  # noqa: SLF001 - no public equivalent
        self._pending += ids
        if autocommit:
            self._finish(committed=True)

    def _finish(self, start: int = 0, *, committed: bool) -> None:
        self._committed.update(dict.fromkeys(self._pending[start:], committed))
        del self._pending[start:]

    def _watch_django(self) -> None:
        # on_commit() would add callbacks to those that the application's tests capture and count.
        def call_after(name: str, callback: Callable[..., None]) -> None:
            original = getattr(self._connection, name)

            def call(*args: Any, **kwargs: Any) -> Any:
                result = original(*args, **kwargs)
                callback(result, *args, **kwargs)
                return result

            self._cleanup.enter_context(patch.object(self._connection, name, call))

        # An unknown savepoint is older than the first message.
        starts: dict[str, int] = {}
        call_after("savepoint", lambda sid: starts.update({sid: len(self._pending)}))
        call_after("savepoint_rollback", lambda _, sid: self._finish(starts.get(sid, 0), committed=False))
        call_after("commit", lambda _: self._finish(committed=True))
        call_after("rollback", lambda _: self._finish(committed=False))
        call_after("_close", lambda _: self._finish(committed=False))

    def _watch_sqlalchemy(self) -> None:
        starts: list[int] = []
        committing: list[UUID] = []

        def begin(_: Any) -> None:
            starts.clear()
            committing.clear()

        def commit(_: Any) -> None:
            committing[:] = self._pending
            self._finish(committed=True)

        def undo_failed_commit(context: Any) -> None:
            # The commit event fires before the COMMIT statement, which a deferred constraint can still fail.
            if context.connection is self._connection and context.statement is None:
                self._committed.update(dict.fromkeys(committing, False))

        def pop_savepoint(*_: Any) -> int:
            return starts.pop() if starts else 0

        self._add_listener(self._connection, "begin", begin)
        self._add_listener(self._connection, "savepoint", lambda *_: starts.append(len(self._pending)))
        self._add_listener(self._connection, "release_savepoint", pop_savepoint)
        self._add_listener(
            self._connection, "rollback_savepoint", lambda *_: self._finish(pop_savepoint(), committed=False)
        )
        self._add_listener(self._connection, "commit", commit)
        self._add_listener(self._connection, "rollback", lambda _: self._finish(committed=False))
        self._add_listener(self._connection.engine, "handle_error", undo_failed_commit)

    def _add_listener(self, target: Any, name: str, listener: Callable[..., object]) -> None:
        event.listen(target, name, listener)
        self._cleanup.callback(event.remove, target, name, listener)
