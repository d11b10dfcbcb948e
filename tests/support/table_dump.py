"""A text dump of a database, in which tests search for values that must not be stored."""

from typing import Any

import psycopg

# The planner may check the privilege before the schema, so the table's name must be qualified.
_COLUMNS = """SELECT table_name, string_agg(quote_ident(column_name), ', ') FROM information_schema.columns
    WHERE table_schema = 'outbox_mail'
        AND has_column_privilege(quote_ident(table_schema) || '.' || quote_ident(table_name), column_name, 'SELECT')
    GROUP BY table_name"""


def dump_readable_columns(connection: psycopg.Connection[Any]) -> str:
    """Return every value that the connection's role can read, from all tables."""
    tables = connection.execute(_COLUMNS).fetchall()
    query = " UNION ALL ".join(f"SELECT concat_ws(' ', {columns}) FROM {table}" for table, columns in tables)
    return "\n".join(row for (row,) in connection.execute(query))
