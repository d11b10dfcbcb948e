"""Find the PostgreSQL schema that contains the outbox tables.

Migrations put it on their transaction's ``search_path``. All other code names it: see ``db/qualified_names.py``.

The SQL of a migration must not use schema-qualified names, because each installation chooses its own schema.
"""

from typing import Final

from outbox_mail.config.database_schema import quote_schema, read_schema
from outbox_mail.constants import VERSION_TABLE
from outbox_mail.errors import MigrationError
from outbox_mail.mail.cancel_function import CANCEL_FUNCTIONS
from outbox_mail.outbox.db.schema_location import (
    QueryRunner,
    build_probe_sql,
    get_schema,
    list_outbox_schemas,
    record_probe,
)

_TABLE: Final = "outbox_turns"

# The role script sets the same path. A migration that replaces a function may lose it, so every run checks it.
SET_FUNCTION_PATHS_SQL: Final = f"""\
-- Let the functions find their tables, whatever the caller's search path.
DO $$
DECLARE
    path text := 'pg_catalog, ' || quote_ident(current_schema()) || ', pg_temp';
    target regprocedure;
BEGIN
    FOR target IN SELECT p.oid FROM pg_proc p JOIN pg_namespace n ON n.oid = p.pronamespace
        WHERE n.nspname = current_schema() AND p.proname = ANY ('{{{",".join(CANCEL_FUNCTIONS)}}}')
            AND pg_has_role(p.proowner, 'USAGE') AND ('search_path=' || path = ANY (p.proconfig)) IS NOT TRUE
    LOOP
        EXECUTE 'ALTER FUNCTION ' || target || ' SET search_path = ' || path;
    END LOOP;
END $$"""
"""The statement that ends a migration of a separate schema, which must be the current schema."""


def choose_schema(run_query: QueryRunner) -> str:
    """Return ``OUTBOX_MAIL_SCHEMA``, or an empty string if only the search path has an outbox.

    It always probes, because a test suite may have dropped the outbox that the process saw earlier.
    """
    if not read_schema():
        return ""
    [database] = run_query("SELECT current_database()")
    record_probe(database, run_query(build_probe_sql()))
    return get_schema(database)


def resolve_schema(run_query: QueryRunner, requested: str) -> str:
    """Return the quoted name of the schema to migrate, or an empty string to use the default schema.

    If no schema is requested, the schema that already contains the outbox tables is used. Raises ``MigrationError``
    if the requested schema has no outbox, but the search path has one.
    """
    current = _find_schema_of(run_query, _TABLE)
    if not requested:
        return current or _find_schema_of(run_query, VERSION_TABLE)
    if current and requested not in list_outbox_schemas(run_query):
        raise MigrationError(
            f"database: the tables are already in the schema {current}, not in {requested}. Unset OUTBOX_MAIL_SCHEMA, "
            f"or move each table and function first: ALTER TABLE … SET SCHEMA {requested}, "
            + ", ".join(f"ALTER FUNCTION {name} SET SCHEMA {requested}" for name in CANCEL_FUNCTIONS)
        )
    return quote_schema(requested)


def _find_schema_of(run_query: QueryRunner, table: str) -> str:
    return "".join(
        run_query(
            f"""SELECT quote_ident(nspname) FROM pg_namespace
                WHERE oid = (SELECT relnamespace FROM pg_class WHERE oid = to_regclass('{table}'))"""
        )
    )
