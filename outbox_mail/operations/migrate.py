"""Upgrade the database schema. Safe to run concurrently, and to rerun after any failure."""

import configparser
import io
import logging
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import psycopg
from alembic import command
from alembic.config import Config
from alembic.util import CommandError
from sqlalchemy import Connection
from sqlalchemy.exc import DBAPIError, ProgrammingError

from outbox_mail.config.database_schema import SCHEMA_VARIABLE, quote_schema, read_schema
from outbox_mail.errors import MigrationError
from outbox_mail.operations.schema.concurrent_indexes import list_indexes_to_prebuild, prebuild_indexes
from outbox_mail.operations.schema.migration_connection import (
    WaitCallback,
    ignore_wait_message,
    open_transaction,
    set_lock_timeout,
)
from outbox_mail.operations.schema.missing_tables import (
    build_recreate_statements,
    describe_recreated_tables,
    describe_unseen_schema,
    find_unseen_schema,
    list_missing_tables,
)
from outbox_mail.operations.schema.name_clashes import (
    NameClash,
    find_name_clashes,
    format_name_clash_notice,
    report_name_clashes,
)
from outbox_mail.operations.schema.revisions import (
    LOCK_TIMEOUT_SECONDS,
    Revision,
    find_migrations_folder,
    list_revisions_after,
    make_sqlalchemy_query_runner,
    set_schema_and_read_revision,
)
from outbox_mail.operations.schema.search_path import SET_FUNCTION_PATHS_SQL, choose_schema
from outbox_mail.operations.schema.version import (
    LATEST_VERSION,
    describe_newer_revision,
    find_newer_revision,
    read_current_revisions,
)
from outbox_mail.outbox.db.connections import WAIT_CALLBACK_SECONDS
from outbox_mail.outbox.db.locks import AdvisoryLock
from outbox_mail.outbox.db.schema_location import QueryRunner, list_outbox_schemas

WAIT_SECONDS: Final = 120.0
_POLL_SECONDS: Final = 0.1


ALEMBIC_WARNING: Final = """\
Your Alembic autogenerate would drop the outbox tables, including pending email. Exclude them in env.py:
    from outbox_mail.alembic import include_name
    context.configure(..., include_name=include_name)"""
"""The warning to print if ``needs_alembic_warning`` returns True."""


_TABLE_SCHEMA_SQL: Final = (
    "SELECT relnamespace::regnamespace::text FROM pg_class WHERE oid = 'email_messages'::regclass"
)

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class SchemaState:
    """The differences between a database and the schema of this release."""

    applied: list[str]
    """The database's revision id, or nothing if no migration has run."""
    pending: list[Revision]
    missing_tables: list[str]
    """The tables that do not exist although the migrations that create them have been applied."""
    unseen_schema: str | None = None
    """The schema outside the search path that contains tables which would otherwise count as missing."""
    name_clashes: list[NameClash] = field(default_factory=list)
    other_outboxes: list[str] = field(default_factory=list)
    """The schemas that already had an outbox, if the migration has created another."""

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

    Tables are created in ``schema``, which defaults to ``OUTBOX_MAIL_SCHEMA`` and then to the ``search_path``.
    ``lock_timeout_seconds`` limits the wait for a table lock. ``wait_seconds`` limits the wait for another migration
    or for a transaction that blocks an index build. While waiting, ``on_wait`` receives a progress message every ten
    seconds.

    Tables that have been dropped are recreated, empty. The schema of a newer release is left as it is. Both cases are
    logged as warnings.

    Raises ``MigrationError`` if the migrations cannot be applied, and ``psycopg.OperationalError`` if the database
    is unreachable.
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
    if before.unseen_schema:
        _log.warning("tables_not_on_search_path", extra={"schema": before.unseen_schema})
    if before.name_clashes:
        _log.warning("table_names_clash", extra={"tables": [str(clash) for clash in before.name_clashes]})
    if before.other_outboxes:
        _log.warning("another_outbox_created", extra={"schemas": before.other_outboxes})
    return before.pending


def upgrade_schema(
    database_url: str,
    *,
    schema: str = "",
    lock_timeout_seconds: float = LOCK_TIMEOUT_SECONDS,
    wait_seconds: float = WAIT_SECONDS,
    on_wait: WaitCallback = ignore_wait_message,
) -> SchemaState:
    """Do the work of ``migrate()``, and return the state that the database was in, for the caller to report."""
    with open_transaction(database_url, on_wait) as connection:
        set_lock_timeout(connection, wait_seconds)
        _acquire_migration_lock(connection, wait_seconds, on_wait)
        run_query = make_sqlalchemy_query_runner(connection)
        schema = schema or choose_schema(run_query)
        # Look before the search path is narrowed, so that a table in another of its schemas is not hidden by a new one.
        not_visible = list_missing_tables(run_query)
        clashes = find_name_clashes(run_query, schema)
        applied = set_schema_and_read_revision(connection, schema)
        other_outboxes = [] if applied else list_outbox_schemas(run_query)
        pending = list_revisions_after(applied)
        set_lock_timeout(connection, lock_timeout_seconds)
        with (
            _translate_errors(lock_timeout_seconds),
            report_name_clashes(run_query, ProgrammingError, since=max(applied, default=""), version=LATEST_VERSION),
        ):
            if pending:
                if schema and not connection.exec_driver_sql("SELECT current_schema()").scalar():
                    connection.exec_driver_sql(f"CREATE SCHEMA {quote_schema(schema)}")
                indexes = list_indexes_to_prebuild(run_query, pending)
                if indexes:
                    # A parameterised statement holds its snapshot until the next statement, which would block the index
                    # build.
                    quoted_schema = connection.exec_driver_sql(_TABLE_SCHEMA_SQL).scalar_one()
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
            if schema:
                connection.exec_driver_sql(SET_FUNCTION_PATHS_SQL)
            missing_tables = list_missing_tables(run_query, not_visible)
            unseen_schema = find_unseen_schema(run_query, missing_tables)
            if unseen_schema:
                return SchemaState(applied, pending, [], unseen_schema, clashes)
            for statement in build_recreate_statements(missing_tables, applied):
                connection.exec_driver_sql(statement, execution_options={"no_parameters": True})
        return SchemaState(applied, pending, missing_tables, name_clashes=clashes, other_outboxes=other_outboxes)


def list_upgrade_notices(before: SchemaState) -> list[str]:
    """Return what an operator must be told about the result of ``upgrade_schema()``, apart from its migrations."""
    notices = []
    if before.newer_revision:
        notices.append(describe_newer_revision(before.newer_revision))
    if before.missing_tables:
        notices.append(describe_recreated_tables(before.missing_tables))
    if before.unseen_schema:
        notices.append(describe_unseen_schema(before.unseen_schema))
    if before.name_clashes:
        notices.append(format_name_clash_notice(before.name_clashes))
    if before.other_outboxes:
        notices.append(
            "Warning: a new outbox was created, but the database already has one in the schema "
            f"{' and '.join(before.other_outboxes)}. Its workers will not deliver the new outbox's messages. Unless "
            f"you want both, set {SCHEMA_VARIABLE}={before.other_outboxes[0]} everywhere, and drop the new tables."
        )
    return notices


def read_schema_state(database_url: str, *, schema: str = "") -> SchemaState:
    """Connect to the database and compare it with this release, without taking locks.

    Missing tables are listed only if no migration is pending. Raises ``MigrationError`` if the database's revision
    belongs to no release, and ``psycopg.OperationalError`` if the database is unreachable.
    """
    with open_transaction(database_url) as connection:
        run_query = make_sqlalchemy_query_runner(connection)
        schema = schema or choose_schema(run_query)
        not_visible = list_missing_tables(run_query)
        clashes = find_name_clashes(run_query, schema)
        applied = set_schema_and_read_revision(connection, schema)
        pending = list_revisions_after(applied)
        missing_tables = [] if pending else list_missing_tables(run_query, not_visible)
        return SchemaState(applied, pending, missing_tables, name_clashes=clashes)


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


def needs_alembic_warning(database_url: str, folder: Path, *, ran: bool) -> bool:
    """Return whether the application's Alembic autogenerate might drop the outbox tables.

    If ``folder`` contains an Alembic project, return True unless its ``env.py`` mentions ``outbox_mail``. Otherwise,
    return True if migrations were just applied (``ran`` is true) and the database has an ``alembic_version`` table.
    Autogenerate does not see a separate schema that is not on the search path.
    """
    if read_schema():
        with open_transaction(database_url) as connection:
            if connection.exec_driver_sql("SELECT to_regclass('outbox_turns')").scalar() is None:
                return False
    # Flask-Migrate keeps alembic.ini next to env.py.
    for ini_path in (folder / "alembic.ini", folder / "migrations/alembic.ini"):
        if ini_path.is_file():
            return not _alembic_env_mentions_outbox_mail(ini_path, folder / "pyproject.toml")
    if not ran:
        return False
    with open_transaction(database_url) as connection:
        return connection.exec_driver_sql("SELECT to_regclass('alembic_version')").scalar() is not None


def _alembic_env_mentions_outbox_mail(settings: Path, pyproject: Path) -> bool:
    with suppress(OSError, ValueError, configparser.Error, CommandError):
        scripts = Config(settings, toml_file=pyproject).get_alembic_option("script_location") or settings.parent
        return b"outbox_mail" in (Path(scripts) / "env.py").read_bytes()
    return False


def build_migration_sql(schema: str = "") -> str:
    """Return the SQL that migrates an empty database, to be run manually. Does not connect to a database."""
    output = io.StringIO()
    command.upgrade(_build_alembic_config(output=output), "head", sql=True)
    if not schema:
        return output.getvalue()
    name = quote_schema(schema)
    # Outside the transaction, the setting would reach other clients of a transaction pooler.
    begin = f"BEGIN;\n\nCREATE SCHEMA IF NOT EXISTS {name};\n\nSET LOCAL search_path = {name};"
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
