"""Detects a database that rejects everyone's writes, without writing and without any privilege."""

from __future__ import annotations

from typing import Any, Final

from psycopg import Connection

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
