"""Find the PostgreSQL schema that contains the outbox tables.

Only migrations select the schema explicitly. All other code relies on the connection's ``search_path``.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from typing import Any, Final

from outbox_mail.constants import VERSION_TABLE
from outbox_mail.errors import MigrationError, UsageError

QueryRunner = Callable[[str], Sequence[Any]]
"""A function that runs a SQL query and returns the first column of every row."""

_TABLE: Final = "outbox_turns"


def resolve_schema(run_query: QueryRunner, requested: str) -> str:
    """Return the quoted name of the schema to migrate, or an empty string to use the default schema.

    If no schema is requested, the schema that already contains the outbox tables is used. Raises ``MigrationError``
    if the tables exist in a different schema from the requested one.
    """
    current = _find_schema_of(run_query, _TABLE)
    if not requested:
        return current or _find_schema_of(run_query, VERSION_TABLE)
    if current and current.strip('"') != requested:
        raise MigrationError(
            f"database: the tables are already in the schema {current}, not in {requested}. Unset OUTBOX_MAIL_SCHEMA, "
            f"or move each table and function first: ALTER TABLE … SET SCHEMA {requested}, "
            f"ALTER FUNCTION outbox_cancel_emails SET SCHEMA {requested}, "
            f"ALTER FUNCTION outbox_cancel_emails_v2 SET SCHEMA {requested}"
        )
    return quote_schema(requested)


def _find_schema_of(run_query: QueryRunner, table: str) -> str:
    return "".join(
        run_query(
            f"""SELECT quote_ident(nspname) FROM pg_namespace
                WHERE oid = (SELECT relnamespace FROM pg_class WHERE oid = to_regclass('{table}'))"""
        )
    )


def quote_schema(name: str) -> str:
    """Return the schema name quoted for use in SQL.

    Raises ``UsageError`` unless the name is an identifier made of lowercase letters, digits and underscores.
    """
    if not re.fullmatch(r"[a-z_][a-z0-9_]{0,62}", name):
        raise UsageError(
            "schema", f"{name[:70]!r} is not a valid schema name", "Use lowercase letters, digits and underscores"
        )
    return f'"{name}"'


def build_set_search_path_sql(run_query: QueryRunner, schema: str) -> str | None:
    """Return the ALTER DATABASE statement that adds a schema to the ``search_path``.

    The schema name must already be quoted. Return None if the outbox tables are already on the search path.
    """
    if list(run_query("SELECT to_regclass('email_messages') IS NOT NULL")) == [True]:
        return None
    database, path = run_query("SELECT unnest(ARRAY[quote_ident(current_database()), current_setting('search_path')])")
    return f"ALTER DATABASE {database} SET search_path = {path}, {schema}"
