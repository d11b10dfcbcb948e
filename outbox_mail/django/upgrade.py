"""Run the outbox's Alembic revisions as Django migration operations."""

import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from io import StringIO
from typing import Any, Final, TextIO

from alembic import command
from alembic.config import Config
from django.db import ProgrammingError, connections, transaction
from django.db.migrations import RunPython
from django.db.migrations.exceptions import IrreversibleError

from outbox_mail.constants import VERSION_TABLE
from outbox_mail.django.database import get_outbox_alias
from outbox_mail.operations.schema.migrations_folder import find_migrations_folder
from outbox_mail.operations.schema.missing_tables import (
    build_recreate_statements,
    describe_recreated_tables,
    list_missing_tables,
)
from outbox_mail.operations.schema.name_clashes import report_name_clashes
from outbox_mail.operations.schema.old_suppressions import ALWAYS_APPLIED_VERSION, describe_old_suppressions
from outbox_mail.operations.schema.plain_ids import CONVERSION_VERSION, check_plain_ids
from outbox_mail.operations.schema.revisions import LOCK_TIMEOUT_SECONDS
from outbox_mail.operations.schema.search_path import SET_FUNCTION_PATHS_SQL, enter_outbox_schema
from outbox_mail.operations.schema.version import (
    LATEST_VERSION,
    TABLES_VERSION,
    describe_newer_revision,
    find_newer_revision,
    read_current_revisions,
)

_OWN_TRANSACTION: Final = re.compile(r"^(?:BEGIN|COMMIT);$", re.MULTILINE)
_CONFIGURE_SQL: Final = "SELECT set_config('search_path', %s, true), set_config('lock_timeout', %s, true)"


def build_upgrade_operation(version: str, *, since: str = "") -> RunPython:
    """Return an irreversible migration operation that upgrades the outbox tables to the given schema version.

    The operation skips databases that are already upgraded or are not the outbox database. It sets a short
    ``lock_timeout`` to avoid blocking the application's writes.
    """

    def run(_apps: Any, schema_editor: Any) -> None:
        connection = schema_editor.connection
        if connection.alias != get_outbox_alias() or connection.vendor != "postgresql":
            return
        with _use_outbox_schema(connection, create=True) as cursor:
            if _read_schema_version(cursor) < version:
                _upgrade(cursor, version, since=since)

    return RunPython(run, _refuse_to_reverse)


def build_optional_operation(version: str, *, since: str) -> RunPython:
    """Return a migration operation that upgrades an outbox from the schema version ``since``.

    It does nothing without an outbox, as after faked migrations. Reversing it leaves the schema as it is.
    """

    def run(_apps: Any, schema_editor: Any) -> None:
        connection = schema_editor.connection
        if connection.alias != get_outbox_alias() or connection.vendor != "postgresql":
            return
        with _use_outbox_schema(connection) as cursor:
            if _read_schema_version(cursor) == since:
                _upgrade(cursor, version, since=since)

    return RunPython(run, RunPython.noop)


def build_recreate_operation() -> RunPython:
    """Return a migration operation that recreates dropped tables.

    A migration test drops the tables of all models and replays the migrations without sending ``pre_migrate``. The
    version table has no model, so it survives, and the upgrade operations find nothing to do.
    """

    def run(_apps: Any, schema_editor: Any) -> None:
        connection = schema_editor.connection
        if connection.alias == get_outbox_alias() and connection.vendor == "postgresql":
            recreate_dropped_tables(connection.alias, sys.stdout)

    return RunPython(run, RunPython.noop)


def create_missing_tables(alias: str) -> None:
    """Create the tables at the newest version, unless the database has an outbox. For use without migrations."""
    connection = connections[alias]
    with _use_outbox_schema(connection, create=True) as cursor:
        if not read_current_revisions(partial(_fetch_column, cursor)):
            _upgrade(cursor, LATEST_VERSION, since="")


def recreate_dropped_tables(alias: str, output: TextIO) -> None:
    """Recreate the tables and the functions that an up-to-date outbox has lost, and name them in ``output``.

    Django's record of applied migrations is no evidence of an outbox: they may have been faked, or the tables moved.
    Raises ``MigrationError`` if tables are missing from the schema of a newer release.
    """
    with _use_outbox_schema(connections[alias]) as cursor:
        _recreate_dropped_tables(cursor, output)


def _recreate_dropped_tables(cursor: Any, output: TextIO) -> None:
    run_query = partial(_fetch_column, cursor)
    applied = read_current_revisions(run_query)
    if max(applied, default="") < TABLES_VERSION:
        return
    cursor.execute(SET_FUNCTION_PATHS_SQL)
    if missing_tables := list_missing_tables(run_query):
        for statement in build_recreate_statements(run_query, missing_tables, applied):
            cursor.execute(statement)
        output.write(f"outbox_mail: {describe_recreated_tables(missing_tables)}\n")
    # A revision whose function is missing does not count as applied.
    if (recorded := _read_schema_version(cursor)) > max(applied):
        _upgrade(cursor, recorded, since=max(applied))
        output.write(
            "outbox_mail: A function of the outbox was missing, and has been recreated. If you use separate "
            "database roles, apply the SQL printed by outbox-mail migrate --roles.\n"
        )


def describe_unexpected_schema(alias: str) -> str | None:
    """Return a notice if the tables do not exist, or are from a newer release."""
    with _use_outbox_schema(connections[alias]) as cursor:
        applied = read_current_revisions(partial(_fetch_column, cursor))
    if not applied:
        return (
            "The outbox's migrations are recorded as applied, but its tables were not found. Restore them from a "
            "backup, or run outbox-mail migrate to create them."
        )
    if newer_revision := find_newer_revision(applied):
        return describe_newer_revision(newer_revision)
    return None


def _upgrade(cursor: Any, version: str, *, since: str) -> None:
    """Run the revisions after ``since``, which is empty for a new database, in the current schema."""
    run_query = partial(_fetch_column, cursor)
    if since < CONVERSION_VERSION <= version:
        check_plain_ids(cursor.execute, run_query)
    if since and since < ALWAYS_APPLIED_VERSION <= version and (notice := describe_old_suppressions(run_query)):
        sys.stdout.write(f"outbox_mail: {notice}\n")
    with report_name_clashes(run_query, ProgrammingError, since=since, version=version):
        cursor.execute(_build_upgrade_sql(f"{since or 'base'}:{version}"))
        cursor.execute(SET_FUNCTION_PATHS_SQL)


@contextmanager
def _use_outbox_schema(connection: Any, *, create: bool = False) -> Iterator[Any]:
    """Yield a cursor, and run the ``with`` block in one transaction, in the schema that contains the outbox tables.

    The block must use only this cursor, because django-tenants resets the search path for each new one.
    """
    with transaction.atomic(connection.alias), connection.cursor() as cursor:
        cursor.execute("SELECT current_setting('search_path'), current_setting('lock_timeout')")
        search_path, lock_timeout = cursor.fetchone()
        cursor.execute(_CONFIGURE_SQL, [search_path, f"{LOCK_TIMEOUT_SECONDS}s"])
        enter_outbox_schema(cursor.execute, create=create)
        yield cursor
        # The settings would otherwise last until the end of an enclosing transaction.
        cursor.execute(_CONFIGURE_SQL, [search_path, lock_timeout])


def _refuse_to_reverse(_apps: Any, _schema_editor: Any) -> None:
    raise IrreversibleError(
        "The outbox's migrations cannot be reversed, because that would delete email and events. "
        "To remove outbox-mail and its data, follow docs/how-to/install.md#uninstall"
    )


def _fetch_column(cursor: Any, query: str) -> list[Any]:
    cursor.execute(query)
    return [row[0] for row in cursor.fetchall()]


def _read_schema_version(cursor: Any) -> str:
    if _fetch_column(cursor, f"SELECT to_regclass('{VERSION_TABLE}')::text") == [None]:
        return ""
    [version] = _fetch_column(cursor, f"SELECT max(version_num) FROM {VERSION_TABLE}")  # noqa: S608 - a constant
    return str(version or "")


def _build_upgrade_sql(revisions: str) -> str:
    output = StringIO()
    config = Config(output_buffer=output)
    # Alembic reads % in options as interpolation.
    config.set_main_option("script_location", str(find_migrations_folder()).replace("%", "%%"))
    command.upgrade(config, revisions, sql=True)
    return _OWN_TRANSACTION.sub("", output.getvalue())
