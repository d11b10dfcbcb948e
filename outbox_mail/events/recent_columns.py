"""Lets one query read the columns of an optional migration both before and after that migration.

PostgreSQL resolves an unqualified column name in an outer query if the inner one lacks it, and parses a prepared
statement again after a migration. So name the column without its table, in a subquery::

    SELECT (SELECT required_entities FROM outbox_events e WHERE e.id = %s) FROM {RECENT_COLUMN_DEFAULTS_SQL} defaults

A statement that writes one of these columns must run only if an event has used the column.
"""

from __future__ import annotations

from typing import Final

COLUMNS_BY_REVISION: Final = {
    "0017": ("replaced_types", "required_entities", "is_replacing"),
    "0019": ("retried_types",),
    "0021": ("waits_for", "account"),
}
"""Maps each optional revision to the columns that it adds."""
RECENT_COLUMNS: Final = frozenset(column for columns in COLUMNS_BY_REVISION.values() for column in columns)
RECENT_COLUMN_DEFAULTS_SQL: Final = """(
    SELECT NULL::text[] AS required_entities, NULL::text[] AS replaced_types, NULL::text[] AS retried_types,
        NULL::boolean AS is_replacing)"""
"""A subquery with one row, which supplies NULL for each column that the database does not have yet."""


def resolve_account_column(sql: str, *, is_needed: bool) -> str:
    """Keep or remove each ``[, account]`` in a statement, because an INSERT cannot name a column that is missing."""
    return sql.replace("[, account]", ", account" if is_needed else "")
