"""Calls a consumer in a database transaction, and verifies that the transaction committed."""

import inspect
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, Final

from outbox_mail.errors import (
    TransactionAbortedError,
    build_setup_error,
    is_missing_migration_error,
)
from outbox_mail.events.consumers import Consumer
from outbox_mail.events.destinations.consumer_modes import Mode, select_transaction_adapter
from outbox_mail.events.destinations.transactions import ConsumerConnectionPool
from outbox_mail.events.event import Event
from outbox_mail.events.inbox_store import IS_RECORDED_SQL, MISSING_TABLE_MESSAGE, build_inbox_key_parameters
from outbox_mail.outbox.deliver.provider import Deadline
from outbox_mail.outbox.write.drivers import Rows, Statement

_SET_TIMEOUT: Final = "SELECT set_config('statement_timeout', %(milliseconds)s, true)"
_BEGIN: Final = f"{_SET_TIMEOUT}, CAST(pg_current_xact_id() AS text)"
_STATUS: Final = "SELECT pg_xact_status(CAST(%(transaction_id)s AS xid8))"
_IS_COMMITTED: Final = f"{_STATUS} = 'committed' AND ({IS_RECORDED_SQL})"
_MIN_VERIFY_SECONDS: Final = 0.5


class ConsumerDatabase:
    """Opens transactions on the database of an event consumer. One instance serves all threads of a process."""

    def __init__(self, consumer: Consumer, url: str) -> None:
        """Configure access to the consumer's database. The URL is ignored if the consumer has a transaction factory."""
        self._factory = None if isinstance(consumer.database, str) else consumer.database
        self.always_commits = self._factory is None
        """Whether a block that raises no exception is sure to commit. A consumer's own factory may not do so."""
        self._pool = ConsumerConnectionPool(url, user=consumer.name)
        self._is_async = any(map(inspect.iscoroutinefunction, (consumer.function, type(consumer.function).__call__)))

    def run_transaction(self, work: Callable[[Mode, Any], Awaitable[None]], deadline: Deadline) -> None:
        """Run a callback in a new transaction. A custom transaction factory may suppress the callback's exceptions."""
        transaction: object
        if self._factory is not None:
            transaction = self._factory()
        else:
            transaction = self._pool.begin_async(deadline) if self._is_async else self._pool.begin(deadline)
        mode = select_transaction_adapter(transaction)

        async def run_in_transaction() -> None:
            async with mode.begin_transaction(transaction, deadline) as handle:
                await work(mode, handle)

        mode.run_coroutine(run_in_transaction())

    def fetch_value(self, statement: Statement, deadline: Deadline) -> Any:
        """Query the inbox in a separate transaction and return the first column of the first row, or None."""
        rows: Rows = ()

        async def fetch(mode: Mode, handle: Any) -> None:
            nonlocal rows
            await mode.execute(handle, _build_timeout_statement(_SET_TIMEOUT, deadline))
            rows = await mode.query_inbox(handle, statement)

        self.run_transaction(fetch, deadline)
        return rows[0][0] if rows else None

    def close(self) -> None:
        """Close idle connections."""
        self._pool.close()


class ConsumerCall:
    """A single attempt to process an event with a consumer."""

    def __init__(self, consumer: Consumer, database: ConsumerDatabase, deadline: Deadline) -> None:
        self._consumer, self._database, self._deadline = consumer, database, deadline
        self._transaction: dict[str, str] = {}
        """The SQL parameters that hold the PostgreSQL transaction id. Empty until the transaction begins."""
        self._ready_to_commit = False
        self._status_error: Exception | None = None
        """The error that prevented the transaction's status from being read after the function had returned."""
        self.connecting = False
        """True while the transaction is being opened."""
        self.function_called = False
        """Whether the consumer function was called. False if the event is a duplicate or an earlier step failed."""

    def run(self, event: Event) -> None:
        """Record the event in the inbox, call the consumer function unless the event is a duplicate, and commit.

        Raises ``TransactionAbortedError`` if the transaction was silently rolled back. PostgreSQL turns the COMMIT
        of a failed transaction into a rollback, and drivers report no error.
        """
        key = (self._consumer.name, event.source, event.id)
        self.connecting = True
        # A handle is also unusable after the function itself has committed, so check the outcome in the database.
        with suppress(TransactionAbortedError):
            self._database.run_transaction(
                lambda mode, handle: self._process_event(mode, handle, event, key), self._deadline
            )
        if not ((self._ready_to_commit and self._database.always_commits) or self._is_committed(key)):
            raise TransactionAbortedError from self._status_error

    async def _process_event(self, mode: Mode, handle: Any, event: Event, key: tuple[str, str, str]) -> None:
        [(_, self._transaction["transaction_id"])] = await mode.execute(
            handle, _build_timeout_statement(_BEGIN, self._deadline)
        )
        self.connecting = False
        if await self._record_in_inbox(mode, handle, key):
            self.function_called = True
            await mode.await_consumer_result(self._consumer.function(event, handle), handle, self._deadline)
            self._deadline.check_remaining("before the consumer's commit")
            await self._raise_if_aborted(mode, handle)
        self._ready_to_commit = True

    async def _record_in_inbox(self, mode: Mode, handle: Any, key: tuple[str, str, str]) -> bool:
        try:
            return await mode.record_in_inbox(handle, key)
        except Exception as error:
            if not is_missing_migration_error(error):
                raise
            raise build_setup_error(
                "inbox_missing",
                f"{MISSING_TABLE_MESSAGE}, in the database of the consumer {self._consumer.name}",
            ) from error

    async def _raise_if_aborted(self, mode: Mode, handle: Any) -> None:
        """Raise ``TransactionAbortedError`` if the transaction that recorded the event has failed or rolled back.

        Without this check, the consumer could commit further changes without the event being recorded in the inbox.
        """
        try:
            [(status,)] = await mode.execute(handle, Statement(_STATUS, self._transaction, uses_search_path=True))
        except Exception as error:
            self._status_error = error
            raise TransactionAbortedError from error
        if status == "aborted":
            raise TransactionAbortedError

    def _is_committed(self, key: tuple[str, str, str]) -> bool:
        if not self._transaction:
            return False
        statement = Statement(_IS_COMMITTED, self._transaction | build_inbox_key_parameters(*key))
        deadline = Deadline.after(max(_MIN_VERIFY_SECONDS, self._deadline.remaining_seconds()))
        return bool(self._database.fetch_value(statement, deadline))


def _build_timeout_statement(sql: str, deadline: Deadline) -> Statement:
    return Statement(
        sql, {"milliseconds": str(max(1, int(deadline.remaining_seconds() * 1000)))}, uses_search_path=True
    )
