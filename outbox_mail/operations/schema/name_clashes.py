"""Find an application's tables and views that have the name of an outbox table, but not its columns."""

from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final

from outbox_mail.config.database_schema import quote_schema
from outbox_mail.errors import MigrationError
from outbox_mail.events.tables import inbox_metadata
from outbox_mail.events.tables import metadata as events
from outbox_mail.mail.tables import metadata as mail
from outbox_mail.operations.schema.version import LATER_TABLES
from outbox_mail.outbox.db.schema_location import OUTBOX_SCHEMAS_SQL, QueryRunner

_TABLES: Final = {**mail.tables, **events.tables, **inbox_metadata.tables}
_ADDED_COLUMNS: Final = {
    "email_suppressions": {"replaces_complaint"},
    "outbox_holds": {"kind", "allow_high_priority"},
    "outbox_event_holds": {"allow_high_priority"},
    "outbox_event_remote_ids": {"assigned_at", "stale", "revision"},
}
"""The NOT NULL columns that a migration adds to an existing table."""


@dataclass(frozen=True, slots=True)
class NameClash:
    """An application's table or view that has the name of an outbox table."""

    quoted_schema: str
    name: str

    def __str__(self) -> str:
        """Return the qualified name."""
        return f"{self.quoted_schema}.{self.name}"


def find_name_clashes(run_query: QueryRunner, schema: str = "") -> list[NameClash]:
    """Return the clashes in ``schema``, by default the current one. Elsewhere, an application may use our names."""
    place = f"to_regnamespace('{quote_schema(schema)}')" if schema else "to_regnamespace(quote_ident(current_schema()))"
    relations = _list_namesakes(run_query, _TABLES, f"n.oid = {place}")
    return [NameClash(quoted_schema, name) for quoted_schema, name, is_ours in relations if not is_ours]


def list_stray_tables(run_query: QueryRunner, names: Collection[str]) -> list[str]:
    """Return the qualified names of those of the named outbox tables that are in a schema without an outbox."""
    # A consumer may have an inbox anywhere.
    names = set(names).difference(inbox_metadata.tables)
    condition = f"relkind = 'r' AND relpersistence <> 't' AND nspname <> ALL ({OUTBOX_SCHEMAS_SQL})"
    return [f"{schema}.{name}" for schema, name, is_ours in _list_namesakes(run_query, names, condition) if is_ours]


def _list_namesakes(run_query: QueryRunner, names: Collection[str], condition: str) -> list[tuple[str, str, bool]]:
    """Return the quoted schema and the name of each relation, and whether it has the outbox table's columns."""
    relations = run_query(
        f"""SELECT ARRAY[quote_ident(nspname), relname::text]
                || ARRAY(SELECT attname::text FROM pg_attribute WHERE attrelid = c.oid)
            FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
            WHERE relname = ANY ('{{{",".join(names)}}}') AND {condition}
            ORDER BY nspname, relname"""
    )
    return [(schema, name, _list_identifying_columns(name).issubset(columns)) for schema, name, *columns in relations]


def _list_identifying_columns(name: str) -> set[str]:
    """Return columns that the outbox's table has at every revision."""
    columns = _TABLES[name].columns
    required = {column.name for column in columns if not column.nullable}
    if required == {"id"}:  # Almost every table has this column.
        return set(columns.keys())
    return required.difference(_ADDED_COLUMNS.get(name, ()))


@contextmanager
def report_name_clashes(
    run_query: QueryRunner, error_type: type[Exception], *, since: str, version: str
) -> Iterator[None]:
    """Raise ``MigrationError`` if an application's table is in the way of the migrations in the ``with`` block.

    The block upgrades the current schema from ``since``, which is empty for a new database, to ``version``.
    ``error_type`` is the ``ProgrammingError`` of the library that runs its statements.
    """
    clashes = find_name_clashes(run_query)
    message = f"database: cannot migrate. {format_name_clash_notice(clashes)}"
    # A later table is created only if it does not exist, so its migration would take over the application's.
    if any(since < LATER_TABLES.get(clash.name, "") <= version for clash in clashes):
        raise MigrationError(message)
    try:
        yield
    except error_type as error:
        if clashes:
            raise MigrationError(message) from error
        raise


def format_name_clash_notice(clashes: Sequence[NameClash]) -> str:
    """Return the clashes and their remedies as one message."""
    return f"{describe_name_clashes(clashes)}. {format_name_clash_advice(clashes)}."


def describe_name_clashes(clashes: Sequence[NameClash]) -> str:
    """Return a sentence that lists the clashes."""
    return f"These tables have a name that the outbox needs, but different columns: {', '.join(map(str, clashes))}"


def format_name_clash_advice(clashes: Sequence[NameClash]) -> str:
    """Return the remedies for the clashes."""
    renames = " ".join(f"ALTER TABLE {clash} RENAME TO app_{clash.name};" for clash in clashes)
    return (
        f"Rename them in your application's code and in the database: {renames} then run outbox-mail migrate. "
        "Or give the outbox a schema of its own: see docs/reference/postgresql.md#the-schema"
    )
