"""Find an application's tables and views that have the name of an outbox table, but not its columns."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final

from outbox_mail.config.database_schema import quote_schema
from outbox_mail.errors import MigrationError
from outbox_mail.events.tables import inbox_metadata
from outbox_mail.events.tables import metadata as events
from outbox_mail.mail.tables import metadata as mail
from outbox_mail.operations.schema.version import LATER_TABLES
from outbox_mail.outbox.db.schema_location import QueryRunner

_TABLES: Final = {**mail.tables, **events.tables, **inbox_metadata.tables}
_ADDED_COLUMNS: Final = {"outbox_holds": {"kind"}, "outbox_event_remote_ids": {"assigned_at", "stale", "revision"}}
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
    """Return the clashes in ``schema``. By default, search the whole path, where either table can hide the other."""
    is_searched = "nspname = ANY (current_schemas(false))"
    if schema:
        is_searched = f"n.oid = to_regnamespace('{quote_schema(schema)}')"
    relations = run_query(
        f"""SELECT ARRAY[quote_ident(nspname), relname::text]
                || ARRAY(SELECT attname::text FROM pg_attribute WHERE attrelid = c.oid)
            FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
            WHERE relname = ANY ('{{{",".join(_TABLES)}}}') AND {is_searched}
            ORDER BY nspname, relname"""
    )
    clashes = []
    for quoted_schema, name, *columns in relations:
        if not _list_identifying_columns(name).issubset(columns):
            clashes.append(NameClash(quoted_schema, name))
    return clashes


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
    [target] = run_query("SELECT quote_ident(current_schema())")
    clashes = [clash for clash in find_name_clashes(run_query) if clash.quoted_schema == target]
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
        "Or give the outbox a schema of its own, with OUTBOX_MAIL_SCHEMA"
    )
