"""A PostgreSQL connection pool that reconnects after a database outage."""

import copy
import math
import random
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext
from typing import Any, Final, Self

import psycopg
from psycopg import Connection
from psycopg_pool import ConnectionPool, PoolTimeout

from outbox_mail.errors import DatabaseUnavailableError
from outbox_mail.outbox.db.connection_quota import ConnectionQuota
from outbox_mail.outbox.db.connections import SessionFactory, TimeoutConnection, is_alive
from outbox_mail.outbox.signals import DatabaseUnavailable, Signals

# Statements use the same index for any parameter values, and replanning would cost more than executing them.
_PLANNER_SETTINGS: Final = {"plan_cache_mode": "force_generic_plan"}
# Includes a server that temporarily rejects writes because its disk is full or it has become a standby.
_UNAVAILABLE_ERRORS: Final = (
    psycopg.OperationalError,
    psycopg.InterfaceError,
    psycopg.errors.ReadOnlySqlTransaction,
    psycopg.errors.IdleInTransactionSessionTimeout,
)
_STALL_SECONDS: Final = 2.0
_FIRST_PAUSE_SECONDS: Final = 0.1
_MAX_PAUSE_SECONDS: Final = 1.5
"""The longest pause between tries. After an outage, urgent email may wait this long for a thread."""
WRITE_TIMEOUT_SECONDS: Final = 900.0
"""The timeout for retrying a database write. It exceeds the lease, because a late send must still be recorded."""


class Database:
    """A pool of autocommit PostgreSQL connections. Create the pool after forking, in the process that uses it.

    ``timeout_seconds`` is the timeout for connecting, for running a statement and for waiting for a free connection.
    The lock timeout is one third of that value. Set ``pooler`` to True when connecting through a transaction pooler
    such as PgBouncer, which keeps no session settings and may not support prepared statements.
    """

    def __init__(
        self, url: str, signals: Signals, *, process: str, pool_size: int, timeout_seconds: float, pooler: bool = False
    ) -> None:
        self._signals = signals
        self._process = process
        self._stopping = threading.Event()
        self._quota = ConnectionQuota(pool_size)
        self._borrowed: dict[int, Connection[Any]] = {}
        """The connection that each thread is using."""
        self._unanswered_since = math.inf
        self.is_probe_rejected = False
        """Whether PostgreSQL answered the latest ``probe()`` with an error, such as a missing privilege."""
        self._sessions = SessionFactory(
            url, part=process, timeout_seconds=timeout_seconds, parameters=_PLANNER_SETTINGS, pooler=pooler
        )
        self._pool = ConnectionPool(
            url,
            connection_class=TimeoutConnection,
            kwargs=dict(self._sessions.arguments),
            configure=self._sessions.configure,
            check=_check_connection_alive,
            min_size=1,
            max_size=pool_size,
            timeout=timeout_seconds,
            reconnect_timeout=timeout_seconds,
            open=False,
        )

    def create_channel_view(self) -> Self:
        """Return a ``Database`` for one channel (email or events) that shares this pool's connections.

        The channel may use all connections except one, which is left for the other channel. A pool with only one
        connection is shared by both.
        """
        view = copy.copy(self)
        view._quota = ConnectionQuota(max(1, self._pool.max_size - 1))  # noqa: SLF001 - the same class
        return view

    @property
    def is_stalled(self) -> bool:
        """Whether the calls to ``probe()`` have been failing or hanging for the last few seconds."""
        return time.monotonic() - self._unanswered_since > _STALL_SECONDS

    def probe(self, operation: Callable[[Connection[Any]], object]) -> None:
        """Call ``operation`` with a connection, and update ``is_stalled``. Errors propagate."""
        self._unanswered_since = min(self._unanswered_since, time.monotonic())
        try:
            with self.connection(is_urgent=True) as connection:
                operation(connection)
        except psycopg.Error:
            self.is_probe_rejected = True
            raise
        self._unanswered_since, self.is_probe_rejected = math.inf, False

    @contextmanager
    def connection(self, *, is_urgent: bool = False) -> Iterator[Connection[Any]]:
        """Borrow a connection from the pool for a ``with`` block. Do not call a provider inside the block.

        Set ``is_urgent`` for a query that may stand between an urgent message and its send. It then passes the other
        waiting threads, such as those that each release one message after a burst of refusals.

        Raises ``DatabaseUnavailableError`` if no connection becomes free in time, the connection breaks, or the
        server is read-only. In that case, changes made in the block may or may not have been committed. Other
        database errors propagate unchanged.
        """
        if not self._quota.acquire(self._pool.timeout, is_urgent=is_urgent):
            error = PoolTimeout(
                "timed out waiting for a free database connection. Check PostgreSQL for slow queries and locks"
            )
            raise _make_unavailable_error(error) from error
        try:
            with self.shared_connection() as connection:
                yield connection
        finally:
            self._quota.release()

    @contextmanager
    def shared_connection(self) -> Iterator[Connection[Any]]:
        """Borrow a connection without counting it against this channel's connection limit."""
        try:
            self._pool.open()
            # The pool's context manager would commit, which autocommit does not need. A transaction left open is rolled
            # back when the connection is returned.
            connection = self._borrowed[threading.get_ident()] = self._pool.getconn()
            try:
                yield connection
            except psycopg.errors.ReadOnlySqlTransaction:
                # After a failover, this connection points to the standby. Only a new one can reach the primary.
                connection.close()
                raise
            finally:
                self._borrowed.pop(threading.get_ident(), None)
                self._pool.putconn(connection)
        except _UNAVAILABLE_ERRORS as error:
            raise _make_unavailable_error(error) from error

    def reading_connection(self) -> AbstractContextManager[Connection[Any]]:
        """Return the connection that this thread is already using, or else borrow one. Use it only to read.

        A thread that holds the pool's only connection would otherwise wait for itself.
        """
        borrowed = self._borrowed.get(threading.get_ident())
        if borrowed is None:
            return self.connection()
        return nullcontext(borrowed)

    @contextmanager
    def dedicated_connection(self) -> Iterator[Connection[Any]]:
        """Open a connection outside the pool, so that a long job does not occupy a pooled connection."""
        try:
            with closing(self._sessions.open()) as connection:
                yield connection
        except _UNAVAILABLE_ERRORS as error:
            raise _make_unavailable_error(error) from error

    def run_with_retries[T](
        self,
        operation: Callable[[Connection[Any]], T],
        *,
        timeout_seconds: float,
        interruptible: bool = True,
        is_urgent: bool = False,
    ) -> tuple[T, int]:
        """Call ``operation`` with a connection, retrying with backoff while the database is unavailable.

        Returns the result of the operation and the number of tries. The operation must be safe to repeat, because a
        try may commit just before the connection breaks.

        Raises ``DatabaseUnavailableError`` after ``timeout_seconds``. If ``interruptible`` is true, the error is
        also raised when the process shuts down.
        """
        give_up_at = time.monotonic() + timeout_seconds
        tries = 1
        while True:
            try:
                with self.connection(is_urgent=is_urgent) as connection:
                    return operation(connection), tries
            except DatabaseUnavailableError as error:
                pause = min(_MAX_PAUSE_SECONDS, _FIRST_PAUSE_SECONDS * 2 ** min(tries - 1, 10))
                pause *= 0.5 + random.random() / 2  # noqa: S311 - jitter, not a secret
                if time.monotonic() + pause > give_up_at:
                    raise
                self._signals.emit(DatabaseUnavailable(self._process, str(error), pause))
                if not interruptible:
                    time.sleep(pause)
                elif self._stopping.wait(pause):
                    raise
                tries += 1

    def write_with_retries[T](self, operation: Callable[[Connection[Any]], T]) -> T:
        """Return the result of an operation on a claimed message. It is retried even while the process shuts down."""
        result, _tries = self.run_with_retries(operation, timeout_seconds=WRITE_TIMEOUT_SECONDS, interruptible=False)
        return result

    def stop(self) -> None:
        """Make interruptible ``run_with_retries()`` calls give up, because the process is shutting down."""
        self._stopping.set()

    def close(self) -> None:
        """Close all connections."""
        self._pool.close()


def _check_connection_alive(connection: Connection[Any]) -> None:
    """Raise ``OperationalError`` if the server has closed the connection, so that the pool discards it."""
    if not is_alive(connection):
        # Close the connection, or the pool would reuse it.
        connection.close()
        raise psycopg.OperationalError("the database server closed the idle connection")


def _make_unavailable_error(error: Exception) -> DatabaseUnavailableError:
    return DatabaseUnavailableError(
        f"database: temporarily unavailable ({type(error).__name__}). "
        "Check that PostgreSQL is running and accepts writes."
    )
