"""Pooled connections and transactions for a consumer's database."""

import json
import time
from collections import deque
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from typing import Any, Final

from psycopg import AsyncConnection, Connection, OperationalError
from psycopg.abc import RV, PQGen
from psycopg.conninfo import conninfo_to_dict
from psycopg.errors import ReadOnlySqlTransaction
from psycopg.pq import TransactionStatus
from psycopg.rows import tuple_row
from psycopg.types.json import set_json_loads

from outbox_mail.config.secret_files import get_latest_secret, reload_secret
from outbox_mail.events.destinations.consumer_modes import CANCEL_GRACE_SECONDS, build_consumer_not_run_error
from outbox_mail.outbox.db.connections import (
    ENCODING,
    KEEPALIVES,
    TimeoutConnection,
    is_alive,
    limit_wait,
    merge_url_options,
)
from outbox_mail.outbox.deliver.provider import Deadline

_MAX_IDLE_SECONDS: Final = 60.0
_GRACE_SECONDS: Final = 1.0
"""Extra time after the deadline for the server to report that it cancelled a statement."""
_MAX_CONNECT_SECONDS: Final = 10


class _DeadlineConnection(TimeoutConnection):
    """A psycopg connection that enforces the send deadline.

    Once the deadline passes, a running statement times out and new statements are rejected.
    """

    deadline = Deadline.after(0)

    def __init__(self, pgconn: Any) -> None:
        super().__init__(pgconn)
        # Restore standard JSON decoding, which the consumer's function expects.
        set_json_loads(json.loads, self)

    def cursor(self, *args: Any, **options: Any) -> Any:
        """Return a cursor, or raise ``ProviderError`` if the deadline has passed.

        This stops a consumer that runs many statements, each too short to time out.
        """
        self.deadline.check_remaining("in the middle of the consumer's transaction")
        return super().cursor(*args, **options)

    def wait(self, gen: PQGen[RV], interval: float = 0.1, timeout: float | None = None) -> RV:
        self.response_timeout_seconds = self.deadline.remaining_seconds() + _GRACE_SECONDS
        return super().wait(gen, interval, timeout)


class _AsyncDeadlineConnection(AsyncConnection[Any]):
    """An async psycopg connection that enforces the send deadline.

    It also counts ``execute()`` calls that were not awaited, so that a missing ``await`` can be reported.
    """

    deadline = Deadline.after(0)
    unawaited = 0

    def execute(self, *args: Any, **options: Any) -> Any:
        execute = super().execute

        async def run() -> Any:
            self.unawaited -= 1
            return await execute(*args, **options)

        self.unawaited += 1
        return run()

    async def wait(self, gen: PQGen[RV], interval: float = 0.1, timeout: float | None = None) -> RV:  # noqa: ASYNC109
        if timeout is not None:
            return await super().wait(gen, interval, timeout)
        # Give up before the task is cancelled: psycopg then waits 10 s more for a server that does not respond.
        timeout_seconds = self.deadline.remaining_seconds() + CANCEL_GRACE_SECONDS / 4
        return await super().wait(limit_wait(gen, self.pgconn, timeout_seconds), interval)


class ConsumerConnectionPool:
    """A thread-safe pool of connections to a consumer's database.

    Use either ``begin()`` or ``begin_async()`` on a given pool, but not both.
    """

    def __init__(self, url: str, *, user: str) -> None:
        """Create an empty pool. ``user`` is the consumer's name, shown in ``pg_stat_activity``."""
        self._url, self._user = url, user
        self._idle: deque[tuple[float, Any]] = deque()

    @contextmanager
    def begin(self, deadline: Deadline) -> Iterator[Connection[Any]]:
        """Open a transaction that is committed when the block ends, and rolled back when it raises.

        Raises ``psycopg.OperationalError`` when the server can't be reached.
        """
        with self._use_url() as url:
            connection = self._take_idle_connection() or _DeadlineConnection.connect(
                url, **self._build_connect_options(deadline)
            )
        with self._borrow_connection(connection, deadline), connection.transaction():
            yield connection

    @asynccontextmanager
    async def begin_async(self, deadline: Deadline) -> AsyncIterator[AsyncConnection[Any]]:
        """Open a transaction on an async connection. It commits when the block ends, or rolls back on an exception."""
        with self._use_url() as url:
            connection = self._take_idle_connection() or await _AsyncDeadlineConnection.connect(
                url, **self._build_connect_options(deadline)
            )
        connection.unawaited = 0
        with self._borrow_connection(connection, deadline):
            async with connection.transaction():
                yield connection
                if connection.unawaited:
                    raise build_consumer_not_run_error(
                        "The consumer did not await a SQL statement. Add await before connection.execute()"
                    )

    def close(self) -> None:
        """Close idle connections."""
        with suppress(IndexError):
            while True:
                _close_connection(self._idle.pop()[1])

    @contextmanager
    def _use_url(self) -> Iterator[str]:
        """Yield the URL to connect to. If connecting fails, reload its secret file for the delivery's next try."""
        try:
            yield get_latest_secret(self._url)
        except OperationalError:
            reload_secret(self._url)
            raise

    def _take_idle_connection(self) -> Any:
        with suppress(IndexError):  # The pool is empty.
            while not is_alive(connection := self._idle.pop()[1]):
                _close_connection(connection)
            return connection
        return None

    def _build_connect_options(self, deadline: Deadline) -> dict[str, Any]:
        # Zero means no limit to libpq, but connecting must not outlast the send deadline.
        remaining_seconds = int(deadline.remaining_seconds())
        seconds = int(conninfo_to_dict(self._url).get("connect_timeout") or _MAX_CONNECT_SECONDS)
        return {
            # In autocommit, statements that follow a consumer's own ROLLBACK would commit without the inbox row.
            "autocommit": False,
            # Transaction poolers do not support prepared statements.
            "prepare_threshold": None,
            "connect_timeout": max(2, seconds if 0 < seconds < remaining_seconds else remaining_seconds),
            "client_encoding": ENCODING,
            **merge_url_options(self._url, application_name=f"outbox-mail {self._user}", **KEEPALIVES),
        }

    @contextmanager
    def _borrow_connection(
        self, connection: _DeadlineConnection | _AsyncDeadlineConnection, deadline: Deadline
    ) -> Iterator[None]:
        connection.deadline = deadline
        try:
            yield
        except ReadOnlySqlTransaction:
            # After a failover, this connection may point to a standby. Reconnect to reach the new primary.
            _close_connection(connection)
            raise
        finally:
            self._release_connection(connection)

    def _release_connection(self, connection: _DeadlineConnection | _AsyncDeadlineConnection) -> None:
        if connection.closed or connection.info.transaction_status != TransactionStatus.IDLE:
            _close_connection(connection)
            return
        connection.row_factory = tuple_row
        now = time.monotonic()
        self._idle.append((now, connection))
        # Connections are reused last in, first out, so the oldest ones are left over from a burst.
        with suppress(IndexError):  # Another thread emptied the pool.
            while self._idle[0][0] < now - _MAX_IDLE_SECONDS:
                _close_connection(self._idle.popleft()[1])


def _close_connection(connection: _DeadlineConnection | _AsyncDeadlineConnection) -> None:
    """Close a sync or async connection without needing an event loop."""
    connection.pgconn.finish()
