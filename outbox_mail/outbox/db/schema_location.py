"""Finds the schema that has the outbox.

It is the one that ``OUTBOX_MAIL_SCHEMA`` names. Without the variable, it is the database's only outbox, or of several
the one on the search path. Migrations apply the same rule in SQL: see ``operations/schema/search_path.py``.
"""

from collections.abc import Callable, Hashable, Sequence
from typing import Any, Final

from outbox_mail.config.database_schema import DEFAULT_SCHEMA, SCHEMA_VARIABLE, is_valid_schema_name, read_schema
from outbox_mail.constants import VERSION_TABLE

QueryRunner = Callable[[str], Sequence[Any]]
"""A function that runs a SQL query and returns the first column of every row."""

# No application has a table of these names. The version table stands in for an outbox whose tables were dropped.
# Every role may read the catalog, so these queries abort no transaction.
_FROM_OUTBOXES: Final = f"""\
FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
        WHERE c.relkind = 'r' AND c.relname = (
            SELECT relname FROM pg_catalog.pg_class
            WHERE relkind = 'r' AND relname IN ('outbox_turns', '{VERSION_TABLE}') ORDER BY relname DESC LIMIT 1)"""
OUTBOX_SCHEMAS_SQL: Final = f"SELECT n.nspname::text {_FROM_OUTBOXES} ORDER BY 1"
VISIBLE_SCHEMA_SQL: Final = f"SELECT n.nspname::text {_FROM_OUTBOXES}\n            AND pg_table_is_visible(c.oid)"

probed_schemas: Final[dict[Hashable, str]] = {}
"""The schema to name in each of the application's databases in which this process has seen an outbox."""


def locate_schema(run_query: QueryRunner) -> str:
    """Return the schema to name in statements, or an empty string if the search path decides."""
    return read_schema() or _choose_schema(list_outbox_schemas(run_query))


def record_probe(database: Hashable, schemas: Sequence[str]) -> str:
    """Return the schema to name, given the result of ``OUTBOX_SCHEMAS_SQL``, and remember it if there is an outbox."""
    schema = _choose_schema(schemas)
    if schemas:
        probed_schemas[database] = schema
    return schema


def _choose_schema(schemas: Sequence[str]) -> str:
    # The result does not depend on the search path, which an application may change between two statements.
    if not schemas:
        return DEFAULT_SCHEMA
    return schemas[0] if len(schemas) == 1 and is_valid_schema_name(schemas[0]) else ""


def list_outbox_schemas(run_query: QueryRunner) -> list[str]:
    """Return the names of all schemas that have an outbox."""
    return list(run_query(OUTBOX_SCHEMAS_SQL))


def describe_outbox_elsewhere(run_query: QueryRunner) -> str | None:
    """Say where the outbox is and how to use it, if the database has one that the rule does not select."""
    schemas = list_unseen_schemas(run_query)
    if not schemas:
        return None
    return f"{describe_unseen_schemas(schemas)}. {format_schema_advice(schemas)}"


def list_unseen_schemas(run_query: QueryRunner) -> list[str]:
    """Return the schemas that have an outbox, or nothing if the rule selects one of them."""
    schemas = list_outbox_schemas(run_query)
    chosen = read_schema() or _choose_schema(schemas) or "".join(run_query(VISIBLE_SCHEMA_SQL))
    return [] if chosen in schemas else schemas


def describe_unseen_schemas(schemas: Sequence[str]) -> str:
    """Return a clause that names the result of ``list_unseen_schemas()``."""
    return f"the tables are in the schema {' and '.join(schemas)}, where this process does not look for them"


def format_schema_advice(schemas: Sequence[str]) -> str:
    """Return the instruction that makes every process use the outbox in one of the schemas."""
    settings = " or ".join(f"{SCHEMA_VARIABLE}={schema}" for schema in schemas)
    return f"Set {settings} for your application, and for every service and command"
