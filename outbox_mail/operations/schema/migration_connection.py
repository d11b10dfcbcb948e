"""Open the connections that migrations use, and report the database processes that block them."""

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final

import psycopg
from psycopg.conninfo import make_conninfo
from psycopg.pq import PGconn, Ping
from sqlalchemy import Connection, create_engine, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.pool import NullPool

from outbox_mail.errors import MigrationError, UsageError
from outbox_mail.operations.formatting import format_age
from outbox_mail.outbox.db.connections import TimeoutConnection, merge_url_options, open_session

_CONNECT_SECONDS: Final = 10
# Building an index on a very large table can take hours.
_RESPONSE_TIMEOUT_SECONDS: Final = 21_600.0
_BLOCKERS_SQL: Final = """
    SELECT b.pid, coalesce(nullif(a.application_name, ''), a.usename, 'a prepared transaction'),
        extract(epoch FROM now() - a.xact_start)::float8
    FROM unnest(pg_blocking_pids(%s)) b (pid) LEFT JOIN pg_stat_activity a ON a.pid = b.pid"""

WaitCallback = Callable[[str], None]


def ignore_wait_message(_message: str) -> None:
    """Do nothing. This is the default ``WaitCallback``."""


@contextmanager
def open_transaction(database_url: str, on_wait: WaitCallback = ignore_wait_message) -> Iterator[Connection]:
    """Open a SQLAlchemy transaction that raises psycopg's exceptions instead of SQLAlchemy's wrappers.

    The URL is passed to libpq unchanged, so all of its options work (sslmode, multiple hosts, service files).
    """
    engine = create_engine(
        "postgresql+psycopg://",
        creator=lambda: open_connection(database_url, on_wait, autocommit=False),
        # A stricter level would hold its snapshot and block concurrent index builds.
        isolation_level="READ COMMITTED",
        poolclass=NullPool,
    )
    try:
        with engine.begin() as connection:
            # Altering a large table is slow, and this session is idle while another one builds indexes.
            connection.exec_driver_sql(
                "SELECT set_config(name, '0', true) FROM pg_settings"
                " WHERE name IN ('statement_timeout', 'idle_in_transaction_session_timeout')"
            )
            yield connection
    except DBAPIError as error:
        if isinstance(error.orig, psycopg.errors.InsufficientPrivilege):
            first_line = str(error.orig).strip().partition("\n")[0]
            raise MigrationError(
                f"database: {first_line}. Run this as the owner of the tables. If they do not exist yet, "
                "ask the database owner to run: GRANT CREATE ON SCHEMA … TO …"
            ) from error
        raise error.orig or error from None
    finally:
        engine.dispose()


def open_connection(database_url: str, on_wait: WaitCallback, *, autocommit: bool) -> TimeoutConnection:
    """Open a connection for long statements, which tells ``on_wait`` what they are waiting for."""
    connection = open_session(
        database_url,
        part="migrate",
        connect_seconds=_CONNECT_SECONDS,
        response_timeout_seconds=_RESPONSE_TIMEOUT_SECONDS,
    )
    connection.autocommit = autocommit
    # Migrations choose their schema with the search path, and their SQL must reach the server as it was released.
    connection.cursor_factory = psycopg.Cursor
    connection.on_wait = lambda: report_blocking_processes(database_url, connection, on_wait)
    return connection


def open_monitoring_connection(database_url: str) -> TimeoutConnection:
    """Open a second connection with a short timeout, from which to watch a migration."""
    return open_session(database_url, part="migrate", connect_seconds=_CONNECT_SECONDS, response_timeout_seconds=5)


def report_blocking_processes(database_url: str, connection: psycopg.Connection[Any], on_wait: WaitCallback) -> None:
    """Call ``on_wait`` with a description of each database process that is blocking the connection.

    Raises ``OperationalError`` if the server has stopped responding.
    """
    options = merge_url_options(database_url, connect_timeout=_CONNECT_SECONDS)
    if PGconn.ping(make_conninfo(database_url, **options).encode()) == Ping.NO_RESPONSE:
        connection.close()
        raise psycopg.OperationalError(
            "the server has stopped responding. Check that PostgreSQL is running, then run the migration again"
        )
    # The server may have no free connection slot.
    with suppress(psycopg.Error), open_monitoring_connection(database_url) as other:
        for pid, name, seconds in other.execute(_BLOCKERS_SQL, [connection.info.backend_pid]):
            message = f"waiting for database process {pid} ({name})"
            if seconds is not None:
                message += f", whose transaction began {format_age(seconds)} ago"
            on_wait(message)


def set_lock_timeout(connection: Connection, seconds: float) -> None:
    """Limit how long the current transaction waits for a lock."""
    connection.execute(text("SELECT set_config('lock_timeout', :ms, true)"), {"ms": format_lock_timeout(seconds)})


def format_lock_timeout(seconds: float) -> str:
    """Return the value for PostgreSQL's ``lock_timeout``. Raises ``UsageError`` if it is out of range."""
    if not 0 < seconds < 86_400:
        raise UsageError(
            "lock timeout",
            "must be above 0 and below 86400 seconds",
            "Pass a number of seconds in that range, such as 5",
        )
    return str(math.ceil(seconds * 1000))
