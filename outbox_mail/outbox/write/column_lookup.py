"""Tells a producer whether a column exists, because an application may be deployed before ``migrate`` has run.

Naming a missing column would abort the application's transaction, and reading the whole row needs privileges that
producers lack. The answer is not cached, because a process may use several databases and outlive a migration.
"""

from collections.abc import Generator

from outbox_mail.outbox.write.drivers import Rows, Statement


def build_has_column_sql(table: str, column: str) -> str:
    """Return the SQL condition that the table has the column. Any role may evaluate it."""
    return f"EXISTS (SELECT FROM pg_attribute WHERE attrelid = to_regclass('{table}') AND attname = '{column}')"


def look_up_columns(table: str, *columns: str) -> Generator[Statement, Rows, list[bool]]:
    """Return whether the table has each of the columns."""
    [found] = yield Statement(f"SELECT {', '.join(build_has_column_sql(table, name) for name in columns)}", {})
    return list(found)
