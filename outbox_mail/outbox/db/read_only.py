"""Detects a database that rejects everyone's writes, without writing and without any privilege."""

from typing import Any, Final

import psycopg
from psycopg import Connection

READ_ONLY: Final = "the database is read-only"
NO_WRITABLE_HOST: Final = f"{READ_ONLY}: no reachable host in the URL accepts writes"
DO_NOT_RESTART: Final = (
    "Do not restart the workers: they may hold results that they have not recorded yet, and those messages would be "
    "sent again. Delivery resumes by itself once the database accepts writes"
)

# libpq gives these reasons, and no SQLSTATE, if a host does not match target_session_attrs.
_READ_ONLY_HOST_PHRASES: Final = ("session is read-only", "server is in hot standby mode")

# A session keeps the ALTER DATABASE settings that it started with, so the current ones are read from the catalog. They
# override the server's configuration. A value that comes from a role, a URL or SET says nothing about other sessions.
_IS_READ_ONLY_SQL: Final = """
    SELECT pg_is_in_recovery() OR coalesce(
        (SELECT split_part(entry, '=', 2)::boolean FROM pg_db_role_setting s, unnest(s.setconfig) entry
            WHERE s.setrole = 0 AND split_part(entry, '=', 1) = 'default_transaction_read_only'
                AND s.setdatabase IN (0, (SELECT oid FROM pg_database WHERE datname = current_database()))
            ORDER BY s.setdatabase DESC LIMIT 1),
        (SELECT setting = 'on' AND source IN ('configuration file', 'command line')
            FROM pg_settings WHERE name = 'default_transaction_read_only'))"""


def is_database_read_only(connection: Connection[Any]) -> bool:
    """Return whether the server is a standby, or ``default_transaction_read_only`` is on for it or for the database.

    A read-only transaction, role or URL does not count. If the role or the URL sets ``default_transaction_read_only``,
    PostgreSQL hides the value in the server's configuration, and only the other two causes are detected.
    """
    return connection.execute(_IS_READ_ONLY_SQL).fetchone() == (True,)


def is_standby(connection: Connection[Any]) -> bool:
    """Return whether the server replays the changes of a primary."""
    return connection.execute("SELECT pg_is_in_recovery()").fetchone() == (True,)


def is_read_only_host_error(error: BaseException) -> bool:
    """Return whether connecting failed because the URL requires a writable host, and only read-only ones answered."""
    if not isinstance(error, psycopg.OperationalError):
        return False
    # A host that rejected the login, for example because of a wrong password, may well be writable.
    return any(phrase in str(error) for phrase in _READ_ONLY_HOST_PHRASES) and "FATAL:" not in str(error)


def is_read_only_error(error: BaseException) -> bool:
    """Return whether an error, or the one that it wraps, is a rejected write or the lack of a writable host."""
    return any(
        isinstance(cause, psycopg.errors.ReadOnlySqlTransaction) or is_read_only_host_error(cause)
        for cause in (error, error.__cause__)
        if cause is not None
    )
