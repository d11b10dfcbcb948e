"""Upgrade the database schema. Safe to run concurrently, and to rerun after any failure."""

import io
import logging
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, Final

import psycopg
from alembic import command
from alembic.config import Config
from sqlalchemy import Connection
from sqlalchemy.exc import DBAPIError

from outbox_mail.errors import MigrationError
from outbox_mail.operations.schema.concurrent_indexes import list_indexes_to_prebuild, prebuild_indexes
from outbox_mail.operations.schema.migration_connection import (
    WaitCallback,
    ignore_wait_message,
    open_transaction,
    set_lock_timeout,
)
from outbox_mail.operations.schema.migrations_folder import find_migrations_folder
from outbox_mail.operations.schema.missing_tables import (
    build_recreate_statements,
    describe_recreated_tables,
    list_missing_tables,
)
from outbox_mail.operations.schema.name_clashes import (
    find_name_clashes,
    format_name_clash_notice,
)
from outbox_mail.operations.schema.old_suppressions import ALWAYS_APPLIED_VERSION, describe_old_suppressions
from outbox_mail.operations.schema.plain_ids import CONVERSION_VERSION, check_plain_ids
from outbox_mail.operations.schema.revisions import (
    LOCK_TIMEOUT_SECONDS,
    Revision,
    list_revisions_after,
    make_sqlalchemy_query_runner,
)
from outbox_mail.operations.schema.search_path import (
    CREATE_SCHEMA_SQL,
    SET_FUNCTION_PATHS_SQL,
    build_enter_schema_sql,
    enter_outbox_schema,
)
from outbox_mail.operations.schema.version import (
    describe_newer_revision,
    find_newer_revision,
    read_current_revisions,
)
from outbox_mail.outbox.db.connections import WAIT_CALLBACK_SECONDS
from outbox_mail.outbox.db.locks import AdvisoryLock
from outbox_mail.outbox.db.schema_location import QueryRunner

WAIT_SECONDS: Final = 120.0
_POLL_SECONDS: Final = 0.1

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class SchemaState:
    """The differences between a database and the schema of this release."""

    applied: list[str]
    """The database's revision id, or nothing if no migration has run."""
    pending: list[Revision]
    missing_tables: list[str]
    """The tables that do not exist although the migrations that create them have been applied."""
    suppression_notice: str | None = None
    """The size of a suppression list that takes effect with this upgrade."""

    @property
    def newer_revision(self) -> str | None:
        """The database's revision, if a later release has applied it."""
        return find_newer_revision(self.applied)


def migrate(
    database_url: str,
    *,
    schema: str = "",
    lock_timeout_seconds: float = LOCK_TIMEOUT_SECONDS,
    wait_seconds: float = WAIT_SECONDS,
    on_wait: WaitCallback = ignore_wait_message,
) -> list[Revision]:
    """Apply all pending migrations in one transaction, and return the applied revisions, oldest first.

    A new outbox is created in ``schema``, which defaults to ``OUTBOX_MAIL_SCHEMA`` and then to ``outbox_mail``.
    ``lock_timeout_seconds`` limits the wait for a table lock. ``wait_seconds`` limits the wait for another migration
    or for a transaction that blocks an index build. While waiting, ``on_wait`` receives a progress message every ten
    seconds.

    Tables that have been dropped are recreated, empty. The schema of a newer release is left as it is. Both cases are
    logged as warnings.

    Raises ``MigrationError`` if the migrations cannot be applied, or if they would convert plain account ids, which
    an operator must confirm. Raises ``psycopg.OperationalError`` if the database is unreachable.
    """
    before = upgrade_schema(
        database_url,
        schema=schema,
        lock_timeout_seconds=lock_timeout_seconds,
        wait_seconds=wait_seconds,
        on_wait=on_wait,
    )
    if before.newer_revision:
        _log.warning("schema_newer", extra={"revision": before.newer_revision})
    if before.missing_tables:
        _log.warning("tables_recreated", extra={"tables": before.missing_tables})
    return before.pending


def upgrade_schema(
    database_url: str,
    *,
    schema: str = "",
    lock_timeout_seconds: float = LOCK_TIMEOUT_SECONDS,
    wait_seconds: float = WAIT_SECONDS,
    on_wait: WaitCallback = ignore_wait_message,
    convert_plain_ids: bool = False,
) -> SchemaState:
    """Do the work of ``migrate()``, and return the state that the database was in, for the caller to report.

    Raises ``PlainIdsError`` if stored messages have plain account ids, unless ``convert_plain_ids`` is true.
    """
    with open_transaction(database_url, on_wait) as connection:
        set_lock_timeout(connection, wait_seconds)
        _acquire_migration_lock(connection, wait_seconds, on_wait)
        run_query = make_sqlalchemy_query_runner(connection)
        enter_outbox_schema(connection.exec_driver_sql, schema, create=True)
        _refuse_name_clashes(run_query)
        applied = read_current_revisions(run_query)
        pending = list_revisions_after(applied)
        set_lock_timeout(connection, lock_timeout_seconds)
        with _translate_errors(lock_timeout_seconds):
            if _includes_conversion(pending):
                check_plain_ids(connection.exec_driver_sql, run_query, is_confirmed=convert_plain_ids)
            # Counting first keeps the time short for which the migrations lock the tables.
            takes_effect = any(revision.id == ALWAYS_APPLIED_VERSION for revision in pending)
            suppression_notice = describe_old_suppressions(run_query) if applied and takes_effect else None
            if pending:
                indexes = list_indexes_to_prebuild(run_query, pending)
                if indexes:
                    # A parameterised statement holds its snapshot until the next statement, which would block the index
                    # build.
                    quoted_schema = connection.exec_driver_sql("SELECT quote_ident(current_schema())").scalar_one()
                    prebuild_indexes(
                        database_url,
                        indexes,
                        quoted_schema,
                        wait_seconds,
                        on_wait,
                        lock_timeout_seconds=lock_timeout_seconds,
                    )
                if applied:
                    # No revision is recorded if the application's Alembic created the tables from their metadata.
                    command.stamp(_build_alembic_config(connection), applied)
                command.upgrade(_build_alembic_config(connection), "head")
            connection.exec_driver_sql(SET_FUNCTION_PATHS_SQL)
            missing_tables = list_missing_tables(run_query)
            for statement in build_recreate_statements(run_query, missing_tables, applied):
                connection.exec_driver_sql(statement, execution_options={"no_parameters": True})
        return SchemaState(applied, pending, missing_tables, suppression_notice)


def _includes_conversion(pending: list[Revision]) -> bool:
    return any(revision.id == CONVERSION_VERSION for revision in pending)


def check_conversion(database_url: str, pending: list[Revision], *, schema: str = "") -> None:
    """Raise ``PlainIdsError`` if the pending migrations would convert plain account ids. Nothing is changed."""
    if _includes_conversion(pending):
        with open_transaction(database_url) as connection:
            enter_outbox_schema(connection.exec_driver_sql, schema, create=False)
            check_plain_ids(connection.exec_driver_sql, make_sqlalchemy_query_runner(connection))


def _refuse_name_clashes(run_query: QueryRunner) -> None:
    if clashes := find_name_clashes(run_query):
        raise MigrationError(f"database: cannot migrate. {format_name_clash_notice(clashes)}")


def list_upgrade_notices(before: SchemaState) -> list[str]:
    """Return what an operator must be told about the result of ``upgrade_schema()``, apart from its migrations."""
    notices = []
    if before.newer_revision:
        notices.append(describe_newer_revision(before.newer_revision))
    if before.missing_tables:
        notices.append(describe_recreated_tables(before.missing_tables))
    if before.suppression_notice:
        notices.append(before.suppression_notice)
    return notices


def read_schema_state(database_url: str, *, schema: str = "") -> SchemaState:
    """Connect to the database and compare it with this release, without taking locks.

    Missing tables are listed only if no migration is pending. Raises ``MigrationError`` if the database's revision
    belongs to no release, and ``psycopg.OperationalError`` if the database is unreachable.
    """
    with open_transaction(database_url) as connection:
        run_query = make_sqlalchemy_query_runner(connection)
        enter_outbox_schema(connection.exec_driver_sql, schema, create=False)
        _refuse_name_clashes(run_query)
        applied = read_current_revisions(run_query)
        pending = list_revisions_after(applied)
        return SchemaState(applied, pending, [] if pending else list_missing_tables(run_query))


def list_pending_migrations(database_url: str, *, schema: str = "") -> list[Revision]:
    """Connect to the database and return the migrations that have not been applied yet, without taking locks.

    Raises the same exceptions as ``read_schema_state()``.
    """
    return read_schema_state(database_url, schema=schema).pending


def read_pending_migrations(connection: psycopg.Connection[Any]) -> list[Revision]:
    """Return the migrations that have not been applied yet, using an existing connection.

    Raises ``MigrationError`` if the database's revision belongs to no release.
    """
    return list_revisions_after(read_current_revisions(make_query_runner(connection)))


def make_query_runner(connection: psycopg.Connection[Any]) -> QueryRunner:
    """Return a function that runs a query on this connection and returns the first column of the result."""
    return lambda query: [row[0] for row in connection.execute(query.encode()).fetchall()]


def build_migration_sql(schema: str = "") -> str:
    """Return the SQL that migrates an empty database, to be run manually. Does not connect to a database."""
    output = io.StringIO()
    command.upgrade(_build_alembic_config(output=output), "head", sql=True)
    # Outside the transaction, the search path would reach other clients of a transaction pooler.
    begin = f"BEGIN;\n\n{build_enter_schema_sql(schema)};\n\n{CREATE_SCHEMA_SQL};"
    migrations, commit, rest = output.getvalue().replace("BEGIN;", begin, 1).rpartition("COMMIT;")
    return f"{migrations}{SET_FUNCTION_PATHS_SQL};\n\n{commit}{rest}"


def _build_alembic_config(connection: Connection | None = None, *, output: io.StringIO | None = None) -> Config:
    # Alembic treats % in options as interpolation.
    config = Config(output_buffer=output)
    config.set_main_option("script_location", str(find_migrations_folder()).replace("%", "%%"))
    config.attributes["connection"] = connection
    return config


def _acquire_migration_lock(connection: Connection, wait_seconds: float, on_wait: WaitCallback) -> None:
    deadline = time.monotonic() + wait_seconds
    report_at = time.monotonic() + WAIT_CALLBACK_SECONDS
    # Poll instead of blocking: a blocked statement holds a snapshot, which the other migration's concurrent index build
    # would wait for.
    while not connection.exec_driver_sql(f"SELECT pg_try_advisory_xact_lock({AdvisoryLock.MIGRATION})").scalar():
        if time.monotonic() > deadline:
            raise MigrationError(
                f"database: another migration has been running for over {wait_seconds:g} s. Check whether it is stuck "
                "(pg_stat_activity), then retry"
            )
        if time.monotonic() > report_at:
            on_wait("waiting for another migration to finish")
            report_at += WAIT_CALLBACK_SECONDS
        time.sleep(_POLL_SECONDS)


@contextmanager
def _translate_errors(lock_timeout_seconds: float) -> Iterator[None]:
    """Raise ``MigrationError`` if the ``with`` block cannot lock, find or create a table."""
    try:
        yield
    except DBAPIError as error:
        if isinstance(error.orig, psycopg.errors.LockNotAvailable):
            raise MigrationError(
                f"database: could not lock a table within {lock_timeout_seconds:g} s; nothing was changed. "
                "Retry at a quieter time, or end the long transaction (outbox-mail doctor identifies it)"
            ) from None
        if isinstance(error.orig, psycopg.errors.UndefinedTable | psycopg.errors.DuplicateTable):
            raise MigrationError(
                f"database: {error.orig.diag.message_primary}; nothing was changed. The tables do not match the "
                "recorded revision. Restore any outbox table that was dropped or renamed, then retry"
            ) from error
        raise
