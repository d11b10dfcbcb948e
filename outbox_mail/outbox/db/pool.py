"""The service's connections to PostgreSQL: a small pool that outlives outages."""

from __future__ import annotations

import copy
import random
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager
from typing import Any, Final, Self, TypeVar

import psycopg
from psycopg import Connection
from psycopg_pool import ConnectionPool, PoolTimeout

from outbox_mail.errors import DatabaseUnavailableError
from outbox_mail.outbox.db.connections import BoundedConnection, Sessions, is_alive
from outbox_mail.outbox.signals import DatabaseUnavailable, Signals

T = TypeVar("T")

# Whatever a statement's values are, it goes by an index: planning it anew each time would find the same, and cost more
# than running it.
_PLANS: Final = {"plan_cache_mode": "force_generic_plan"}
# A server that takes no writes for now: its disk is full, or it is a standby since a moment ago.
_AWAY: Final = (
    psycopg.OperationalError,
    psycopg.InterfaceError,
    psycopg.errors.ReadOnlySqlTransaction,
    psycopg.errors.IdleInTransactionSessionTimeout,
)
_STALL_SECONDS: Final = 0.5
_FIRST_PAUSE_SECONDS: Final = 0.1
_LONGEST_PAUSE_SECONDS: Final = 5.0


class Database:
    """A pool of connections in autocommit. Make it in the process that uses it, after any fork.

    ``timeout_seconds`` bounds connecting, each answer, and the wait for a free connection; a lock is waited for a third
    of it. ``pooler``: behind a transaction pooler, where nothing may be prepared and no parameter of the session set.
    """

    def __init__(
        self, url: str, signals: Signals, *, process: str, pool_size: int, timeout_seconds: float, pooler: bool = False
    ) -> None:
        self._signals = signals
        self._process = process
        self._stopping = threading.Event()
        self._quota: threading.Semaphore | None = None
        self._borrowed_at: dict[object, float] = {}
        self._last_use_failed = False
        self._sessions = Sessions(url, part=process, timeout_seconds=timeout_seconds, parameters=_PLANS, pooler=pooler)
        self._pool = ConnectionPool(
            url,
            connection_class=BoundedConnection,
            kwargs=dict(self._sessions.arguments),
            configure=self._sessions.configure,
            check=_require_alive,
            min_size=1,
            max_size=pool_size,
            timeout=timeout_seconds,
            reconnect_timeout=timeout_seconds,
            open=False,
        )

    def create_channel_view(self) -> Self:
        """Return a view of this pool that leaves one connection to other channels, if the pool has more than one."""
        view = copy.copy(self)
        view._quota = threading.Semaphore(max(1, self._pool.max_size - 1))  # noqa: SLF001 - the same class
        view._borrowed_at = {}  # noqa: SLF001
        return view

    @property
    def is_stalled(self) -> bool:
        """Whether a channel view is waiting for a slow statement, or its latest one failed."""
        now = time.monotonic()
        return self._last_use_failed or now - min(self._borrowed_at.copy().values(), default=now) > _STALL_SECONDS

    def connection(self) -> AbstractContextManager[Connection[Any]]:
        """A connection for as long as the block lasts; hold it for statements only, never while a provider is called.

        Raises ``DatabaseUnavailableError`` when there is none in time, it breaks or takes no writes; what the block
        did may then have been committed or not. Other errors of the database pass through.
        """
        return self._borrow_within(self._quota) if self._quota else self.shared_connection()

    @contextmanager
    def _borrow_within(self, quota: threading.Semaphore) -> Iterator[Connection[Any]]:
        if not quota.acquire(timeout=self._pool.timeout):
            error = PoolTimeout("all of the channel's connections are in use")
            raise _unavailable(error) from error
        key = object()
        try:
            with self.shared_connection() as connection:
                self._borrowed_at[key] = time.monotonic()
                yield connection
        except DatabaseUnavailableError:
            self._last_use_failed = True
            raise
        else:
            self._last_use_failed = False
        finally:
            self._borrowed_at.pop(key, None)
            quota.release()

    @contextmanager
    def shared_connection(self) -> Iterator[Connection[Any]]:
        """Like ``connection``, but not counted against the quota of a channel view."""
        try:
            self._pool.open()
            # Not by the pool's own context manager, which would commit: in autocommit there is nothing to. What a block
            # left open is rolled back when its connection comes back.
            connection = self._pool.getconn()
            try:
                yield connection
            except psycopg.errors.ReadOnlySqlTransaction:
                # After a fail-over it is healthy, but at the standby: only a new one may lead to the primary.
                connection.close()
                raise
            finally:
                self._pool.putconn(connection)
        except _AWAY as error:
            raise _unavailable(error) from error

    @contextmanager
    def connection_apart(self) -> Iterator[Connection[Any]]:
        """As ``connection``, but opened for this block alone: what takes minutes must not keep one from the senders."""
        try:
            with closing(self._sessions.open()) as connection:
                yield connection
        except _AWAY as error:
            raise _unavailable(error) from error

    def persist(
        self, operation: Callable[[Connection[Any]], T], *, patience_seconds: float, until_stop: bool = True
    ) -> tuple[T, int]:
        """Run ``operation`` until it gets through, or ``patience_seconds`` have passed; also returns which try it was.

        A try that broke off may have been committed, so ``operation`` must bear to be repeated. Pauses grow, with
        jitter. Raises ``DatabaseUnavailableError`` when patience is at an end, or after ``stop`` if ``until_stop``.
        """
        give_up_at = time.monotonic() + patience_seconds
        tries = 1
        while True:
            try:
                with self.connection() as connection:
                    return operation(connection), tries
            except DatabaseUnavailableError as error:
                pause = min(_LONGEST_PAUSE_SECONDS, _FIRST_PAUSE_SECONDS * 2 ** min(tries - 1, 10))
                pause *= 0.5 + random.random() / 2  # noqa: S311 - jitter, not a secret
                if time.monotonic() + pause > give_up_at:
                    raise
                self._signals.emit(DatabaseUnavailable(self._process, str(error), pause))
                if until_stop and self._stopping.wait(pause):
                    raise
                if not until_stop:
                    time.sleep(pause)
                tries += 1

    def stop(self) -> None:
        """End the patience of those who wait ``until_stop``: the process wants to leave."""
        self._stopping.set()

    def close(self) -> None:
        """Let all connections go."""
        self._pool.close()


def _require_alive(connection: Connection[Any]) -> None:
    """Poolers and restarts end sessions that nobody used for a while: the pool takes another one then."""
    if not is_alive(connection):
        # The pool would hand it out again.
        connection.close()
        raise psycopg.OperationalError("the server ended the session")


def _unavailable(error: Exception) -> DatabaseUnavailableError:
    return DatabaseUnavailableError(f"database: {type(error).__name__}. See the server's log.")
