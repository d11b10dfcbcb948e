"""Finds out which schema has the outbox.

``OUTBOX_MAIL_SCHEMA`` applies, unless that schema has no outbox and the search path has one. A process probes each
database until it has seen an outbox there, and remembers the answer by the database's name, because a test suite uses
several. Without the variable, nothing is probed.
"""

import logging
from collections.abc import Callable, Sequence
from typing import Any, Final

from outbox_mail.config.database_schema import SCHEMA_VARIABLE, quote_schema, read_schema

QueryRunner = Callable[[str], Sequence[Any]]
"""A function that runs a SQL query and returns the first column of every row."""

# No application has a table of this name. Every role may read the catalog, so these queries abort no transaction.
_FROM_OUTBOXES: Final = """FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
    WHERE c.relname = 'outbox_turns' AND c.relkind = 'r'"""
_SCHEMAS_SQL: Final = f"SELECT n.nspname::text {_FROM_OUTBOXES} ORDER BY 1"

_log = logging.getLogger(__name__)
_located_schemas: dict[tuple[str | None, str], str] = {}
"""Maps a database's name and the variable's value to the schema to use."""


def get_schema(database: str | None) -> str:
    """Return the schema to name in statements on this database, or an empty string if the search path decides."""
    named = read_schema()
    return _located_schemas.get((database, named), named)


def get_located_schema(database: str | None, named: str) -> str | None:
    """Return the schema to name if the variable has the value ``named``, or None if the database needs a probe."""
    return _located_schemas.get((database, named))


def locate_schema(database: str | None, run_query: QueryRunner) -> str:
    """Return the same as ``get_schema()``, after probing the database if its outbox has not been seen yet."""
    if needs_probe(database):
        record_probe(database, run_query(build_probe_sql()))
    return get_schema(database)


def needs_probe(database: str | None) -> bool:
    """Return whether a schema is set, and this process has not seen the database's outbox yet."""
    named = read_schema()
    return bool(named) and (database, named) not in _located_schemas


def build_probe_sql() -> str:
    """Return a query that yields true for an outbox in the named schema, and false for one on the search path.

    Raises ``UsageError`` if ``OUTBOX_MAIL_SCHEMA`` is not a valid name.
    """
    is_named = f"n.oid IS NOT DISTINCT FROM to_regnamespace('{quote_schema(read_schema())}')"
    return f"SELECT {is_named} {_FROM_OUTBOXES} AND ({is_named} OR pg_table_is_visible(c.oid))"


def record_probe(database: str | None, outboxes: Sequence[bool]) -> None:
    """Remember the result of the query from ``build_probe_sql()``."""
    named = read_schema()
    if not outboxes:
        _located_schemas.pop((database, named), None)
    elif any(outboxes):
        if not all(outboxes) and needs_probe(database):
            _log.warning("second_outbox_ignored", extra={"schema": named, "advice": format_second_outbox_advice()})
        _located_schemas[database, named] = named
    elif get_schema(database):
        _located_schemas[database, named] = ""
        advice = f"Unset {SCHEMA_VARIABLE}: that schema has no outbox, so the one on the search path is used"
        _log.warning("schema_setting_ignored", extra={"schema": named, "advice": advice})


def format_second_outbox_advice() -> str:
    """Return the instruction for a database in which both the named schema and the search path have an outbox."""
    return f"If your messages are in the outbox on the search path, unset {SCHEMA_VARIABLE}. Otherwise remove it"


def describe_outbox_elsewhere(run_query: QueryRunner) -> str | None:
    """Say where the outbox is and how to use it, if this process sees none but another schema has one."""
    schemas = list_unseen_schemas(run_query)
    if not schemas:
        return None
    return f"{describe_unseen_schemas(schemas)}. {format_schema_advice(schemas[0])}"


def list_outbox_schemas(run_query: QueryRunner) -> list[str]:
    """Return the names of all schemas that have an outbox."""
    return list(run_query(_SCHEMAS_SQL))


def list_unseen_schemas(run_query: QueryRunner) -> list[str]:
    """Return the schemas that have an outbox, or nothing if the named schema or the search path has one."""
    schemas = list_outbox_schemas(run_query)
    if read_schema() in schemas or run_query(f"SELECT true {_FROM_OUTBOXES} AND pg_table_is_visible(c.oid)"):
        return []
    return schemas


def describe_unseen_schemas(schemas: Sequence[str]) -> str:
    """Return a clause that names the result of ``list_unseen_schemas()``."""
    return f"the tables are in the schema {' and '.join(schemas)}, where this process does not look for them"


def format_schema_advice(schema: str) -> str:
    """Return the instruction that makes every process use the outbox in ``schema``."""
    return f"Set {SCHEMA_VARIABLE}={schema} for your application, and for every service and command"
