"""Adapters that let the same code call a consumer in either a synchronous or an asynchronous transaction."""

import asyncio
import inspect
import os
import threading
from collections.abc import AsyncIterator, Coroutine
from contextlib import asynccontextmanager, suppress
from typing import Any, Final

lazy from asgiref.sync import async_to_sync

from outbox_mail.errors import ErrorClass, ProviderError
from outbox_mail.events.inbox_store import (
    record_event,
    record_event_async,
    run_inbox_statement,
    run_inbox_statement_async,
)
from outbox_mail.outbox.deliver.provider import Deadline
from outbox_mail.outbox.write.drivers import Rows, Statement, make_statement_runner, run_statement_async

CANCEL_GRACE_SECONDS: Final = 0.4
"""How long after the deadline an async consumer is cancelled. The delay lets a running SQL statement time out first."""

_lock: Final = threading.Lock()
_loops: Final[dict[int, asyncio.AbstractEventLoop]] = {}
"""Event loops by process id. A forked child needs its own loop, because threads do not survive a fork."""


class SyncTransactionAdapter:
    """Runs a consumer's transaction on a synchronous connection, in the delivery thread.

    The methods are coroutines only to match ``AsyncTransactionAdapter``; they never suspend.
    """

    def run_coroutine[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Run the coroutine in the current thread, without an event loop, and return its result.

        The coroutine can therefore call sync-only code, such as the Django ORM. Raises ``RuntimeError`` if it suspends.
        """
        try:
            work.send(None)
        except StopIteration as end:
            result: T = end.value
            return result
        work.close()
        raise RuntimeError(
            "The coroutine awaited an asynchronous operation, but no event loop is running. "
            "Use run_on_shared_loop() instead"
        )

    @asynccontextmanager
    async def begin_transaction(self, transaction: Any, _deadline: Deadline) -> AsyncIterator[Any]:
        """Begin the transaction and yield its database connection or session."""
        with transaction as handle:
            yield handle

    async def execute(self, handle: Any, statement: Statement) -> Rows:
        """Execute the SQL statement on the synchronous connection and return its rows."""
        return make_statement_runner(handle)(statement)

    async def query_inbox(self, handle: Any, statement: Statement) -> Rows:
        """Execute a SQL statement that uses the inbox, and return its rows."""
        return run_inbox_statement(handle, statement)

    async def record_in_inbox(self, handle: Any, key: tuple[str, str, str]) -> bool:
        """Add an event to the inbox. Return False for a duplicate."""
        return record_event(handle, *key)

    async def await_consumer_result(self, result: object, handle: Any, deadline: Deadline) -> None:
        """Await the consumer function's result if it is awaitable.

        The result is awaited on a private event loop, because the synchronous connection would block the shared loop.
        """

        async def resolve() -> None:
            async with asyncio.timeout(deadline.remaining_seconds()):
                await _await_consumer_result(result)

        if not inspect.isawaitable(result):
            _reject_generator(result)
        elif hasattr(handle, "vendor"):
            # Django's async ORM then runs its queries in this thread, which owns the transaction.
            async_to_sync(resolve)()
        else:
            asyncio.run(resolve())


class AsyncTransactionAdapter:
    """Runs a consumer's transaction on an asynchronous connection, on the shared event loop."""

    def run_coroutine[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Run the coroutine on the shared event loop, wait for it to finish and return its result."""
        return run_on_shared_loop(work)

    @asynccontextmanager
    async def begin_transaction(self, transaction: Any, deadline: Deadline) -> AsyncIterator[Any]:
        """Begin the transaction and yield its database connection or session.

        The ``async with`` block is cancelled shortly after the deadline.
        """
        async with asyncio.timeout(deadline.remaining_seconds() + CANCEL_GRACE_SECONDS), transaction as handle:
            yield handle

    async def execute(self, handle: Any, statement: Statement) -> Rows:
        """Execute the SQL statement on the asynchronous connection and return its rows."""
        return await run_statement_async(handle, statement)

    async def query_inbox(self, handle: Any, statement: Statement) -> Rows:
        """Execute a SQL statement that uses the inbox, and return its rows."""
        return await run_inbox_statement_async(handle, statement)

    async def record_in_inbox(self, handle: Any, key: tuple[str, str, str]) -> bool:
        """Add an event to the inbox. Return False for a duplicate."""
        return await record_event_async(handle, *key)

    async def await_consumer_result(self, result: object, _handle: Any, _deadline: Deadline) -> None:
        """Await the consumer function's result. Raises ``ProviderError`` if the result is not awaitable."""
        if not inspect.isawaitable(result):
            raise build_consumer_not_run_error(
                "The consumer has an asynchronous database connection but a synchronous function. "
                "Define the function with async def"
            )
        await _await_consumer_result(result)


Mode = SyncTransactionAdapter | AsyncTransactionAdapter


def select_transaction_adapter(transaction: object) -> Mode:
    """Return the adapter that matches ``transaction``, a synchronous or asynchronous context manager."""
    return SyncTransactionAdapter() if hasattr(transaction, "__enter__") else AsyncTransactionAdapter()


def run_on_shared_loop[T](coroutine: Coroutine[Any, Any, T]) -> T:
    """Run the coroutine on the event loop of this process, wait for it to finish and return its result.

    All consumers share one loop, because async engines and HTTP clients are bound to the loop that first used them.
    """
    with _lock:
        if (loop := _loops.get(os.getpid())) is None:
            loop = _loops[os.getpid()] = asyncio.new_event_loop()
            threading.Thread(target=_run_loop_forever, args=(loop,), name="async-consumers", daemon=True).start()
    return asyncio.run_coroutine_threadsafe(coroutine, loop).result()


def _run_loop_forever(loop: asyncio.AbstractEventLoop) -> None:
    while True:
        # asyncio stops the loop when a task raises one of these, which would hang every other consumer.
        with suppress(SystemExit, KeyboardInterrupt):
            loop.run_forever()


def build_consumer_not_run_error(message: str) -> ProviderError:
    """Return the error for a consumer whose code did not fully run, for example because of a missing ``await``."""
    return ProviderError("consumer_not_run", message, error_class=ErrorClass.TRANSIENT)


async def _await_consumer_result(result: object) -> None:
    while inspect.isawaitable(result):
        awaited, result = result, await result
        if result is awaited:  # Some clients are awaitable and return themselves.
            break
    _reject_generator(result)


def _reject_generator(result: object) -> None:
    if inspect.isgenerator(result) or inspect.isasyncgen(result):
        raise build_consumer_not_run_error(
            "The consumer function returned a generator, so its code did not run. Remove the yield statement"
        )
