"""Upgrade the database schema. Safe to run concurrently, and to rerun after any failure."""

from __future__ import annotations

import configparser
import io
import logging
import math
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import psycopg
from alembic import command
from alembic.config import Config
from alembic.util import CommandError
from psycopg.conninfo import make_conninfo
from psycopg.pq import PGconn, Ping
from sqlalchemy import Connection, create_engine, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.pool import NullPool

from outbox_mail.errors import MigrationError, UsageError
from outbox_mail.operations.formatting import format_age
from outbox_mail.operations.schema.missing_tables import (
    build_recreate_statements,
    describe_recreated_tables,
    describe_unseen_schema,
    find_unseen_schema,
    list_missing_tables,
)
from outbox_mail.operations.schema.revisions import (
    LOCK_TIMEOUT_SECONDS,
    Revision,
    find_migrations_folder,
    list_revisions_after,
    make_sqlalchemy_query_runner,
    set_schema_and_read_revision,
)
from outbox_mail.operations.schema.search_path import QueryRunner, quote_schema
from outbox_mail.operations.schema.version import describe_newer_revision, find_newer_revision, read_current_revisions
from outbox_mail.outbox.db.connections import WAIT_CALLBACK_SECONDS, TimeoutConnection, merge_url_options, open_session
from outbox_mail.outbox.db.locks import AdvisoryLock

WAIT_SECONDS: Final = 120.0
_POLL_SECONDS: Final = 0.1
_CONNECT_SECONDS: Final = 10
# Building an index on a very large table can take hours.
_RESPONSE_TIMEOUT_SECONDS: Final = 21_600.0

WaitCallback = Callable[[str], None]

ALEMBIC_WARNING: Final = """\
Your Alembic autogenerate would drop the outbox tables, including pending email. Exclude them in env.py:
    from outbox_mail.alembic import include_name
    context.configure(..., include_name=include_name)"""
"""The warning to print if ``needs_alembic_warning`` returns True."""

_PREBUILT_INDEXES: Final = {
    "email_messages_held_ahead ON email_messages (hold_id, priority, due_at) WHERE hold_id IS NOT NULL": "0003",
    "email_messages_created_ahead ON email_messages (created_at, id)": "0005",
    "email_messages_errors_ahead ON email_messages (error_code, created_at) WHERE error_code IS NOT NULL": "0005",
    "outbox_event_deliveries_unsent_ahead ON outbox_event_deliveries (ordering_key, ordering_seq) "
    "WHERE status = 'FAILED'": "0017",
    "outbox_event_deliveries_unreplaced_ahead ON outbox_event_deliveries (ordering_key) "
    "WHERE status = 'FAILED' AND error_code <> 'replaced'": "0017",
}
"""The indexes that are built concurrently before migrating, so that building them does not block writes.

Each key is an index definition, and each value is the revision that needs the index.
"""

_BLOCKERS_SQL: Final = """
    SELECT b.pid, coalesce(nullif(a.application_name, ''), a.usename, 'a prepared transaction'),
        extract(epoch FROM now() - a.xact_start)::float8
    FROM unnest(pg_blocking_pids(%s)) b (pid) LEFT JOIN pg_stat_activity a ON a.pid = b.pid"""
_CANCEL_BLOCKED_SQL: Final = """
    SELECT pg_cancel_backend(pid) FROM pg_stat_activity a JOIN pg_locks l USING (pid)
    WHERE a.datname = current_database() AND a.query = ANY (%s) AND l.waitstart < now() - make_interval(secs => %s)"""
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

    @property
    def newer_revision(self) -> str | None:
        """The database's revision, if a later release has applied it."""
        return find_newer_revision(self.applied)


def _ignore_wait_message(_message: str) -> None:
    pass


def migrate(
    database_url: str,
    *,
    schema: str = "",
    lock_timeout_seconds: float = LOCK_TIMEOUT_SECONDS,
    wait_seconds: float = WAIT_SECONDS,
    on_wait: WaitCallback = _ignore_wait_message,
) -> list[Revision]:
    """Apply all pending migrations in one transaction, and return the applied revisions, oldest first.

    Tables are created in ``schema``, which defaults to the first schema in the ``search_path``.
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
    return before.pending


def upgrade_schema(
    database_url: str,
    *,
    schema: str = "",
    lock_timeout_seconds: float = LOCK_TIMEOUT_SECONDS,
    wait_seconds: float = WAIT_SECONDS,
    on_wait: WaitCallback = _ignore_wait_message,
) -> SchemaState:
    """Do the work of ``migrate()``, and return the state that the database was in, for the caller to report."""
    with _open_transaction(database_url, on_wait) as connection:
        _set_lock_timeout(connection, wait_seconds)
        _acquire_migration_lock(connection, wait_seconds, on_wait)
        run_query = make_sqlalchemy_query_runner(connection)
        # Look before the search path is narrowed, so that a table in another of its schemas is not hidden by a new one.
        not_visible = list_missing_tables(run_query)
        applied = set_schema_and_read_revision(connection, schema)
        pending = list_revisions_after(applied)
        _set_lock_timeout(connection, lock_timeout_seconds)
        with _translate_errors(lock_timeout_seconds):
            if pending:
                if schema and not connection.exec_driver_sql("SELECT current_schema()").scalar():
                    connection.exec_driver_sql(f"CREATE SCHEMA {quote_schema(schema)}")
                if indexes := _list_indexes_to_prebuild(run_query, pending):
                    # A parameterised statement holds its snapshot until the next statement, which would block the index
                    # build.
                    quoted_schema = connection.exec_driver_sql(_TABLE_SCHEMA_SQL).scalar_one()
                    _prebuild_indexes(database_url, indexes, quoted_schema, wait_seconds, on_wait)
                if applied:
                    # No revision is recorded if the application's Alembic created the tables from their metadata.
                    command.stamp(_build_alembic_config(connection), applied)
                command.upgrade(_build_alembic_config(connection), "head")
            missing_tables = list_missing_tables(run_query, not_visible)
            if unseen_schema := find_unseen_schema(run_query, missing_tables):
                return SchemaState(applied, pending, [], unseen_schema)
            for statement in build_recreate_statements(missing_tables, applied):
                connection.exec_driver_sql(statement, execution_options={"no_parameters": True})
        return SchemaState(applied, pending, missing_tables)


def list_upgrade_notices(before: SchemaState) -> list[str]:
    """Return what an operator must be told about the result of ``upgrade_schema()``, apart from its migrations."""
    notices = []
    if before.newer_revision:
        notices.append(describe_newer_revision(before.newer_revision))
    if before.missing_tables:
        notices.append(describe_recreated_tables(before.missing_tables))
    if before.unseen_schema:
        notices.append(describe_unseen_schema(before.unseen_schema))
    return notices


def read_schema_state(database_url: str, *, schema: str = "") -> SchemaState:
    """Connect to the database and compare it with this release, without taking locks.

    Missing tables are listed only if no migration is pending. Raises ``MigrationError`` if the database's revision
    belongs to no release, and ``psycopg.OperationalError`` if the database is unreachable.
    """
    with _open_transaction(database_url) as connection:
        run_query = make_sqlalchemy_query_runner(connection)
        not_visible = list_missing_tables(run_query)
        applied = set_schema_and_read_revision(connection, schema)
        if pending := list_revisions_after(applied):
            return SchemaState(applied, pending, [])
        return SchemaState(applied, [], list_missing_tables(run_query, not_visible))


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


def _list_indexes_to_prebuild(run_query: QueryRunner, pending: Sequence[Revision]) -> list[str]:
    ids = {revision.id for revision in pending}
    if "0001" in ids:
        return []
    # A table that is created or recreated by this run is empty, so its index can be built in the transaction.
    if list_missing_tables(run_query, ["email_messages", "outbox_event_deliveries"]):
        ids.discard("0017")
    return [index for index, version in _PREBUILT_INDEXES.items() if version in ids]


def make_query_runner(connection: psycopg.Connection[Any]) -> QueryRunner:
    """Return a function that runs a query on this connection and returns the first column of the result."""
    return lambda query: [row[0] for row in connection.execute(query.encode()).fetchall()]


def needs_alembic_warning(database_url: str, folder: Path, *, ran: bool) -> bool:
    """Return whether the application's Alembic autogenerate might drop the outbox tables.

    If ``folder`` contains an Alembic project, return True unless its ``env.py`` mentions ``outbox_mail``. Otherwise,
    return True if migrations were just applied (``ran`` is true) and the database has an ``alembic_version`` table.
    """
    # Flask-Migrate keeps alembic.ini next to env.py.
    for ini_path in (folder / "alembic.ini", folder / "migrations/alembic.ini"):
        if ini_path.is_file():
            return not _alembic_env_mentions_outbox_mail(ini_path, folder / "pyproject.toml")
    if not ran:
        return False
    with _open_transaction(database_url) as connection:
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
    return output.getvalue().replace("BEGIN;", begin, 1)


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


def _prebuild_indexes(
    database_url: str, indexes: Sequence[str], quoted_schema: str, wait_seconds: float, on_wait: WaitCallback
) -> None:
    """Create the given indexes without blocking writes, replacing any left over from an interrupted migration.

    A separate connection is used, because CREATE INDEX CONCURRENTLY cannot run in a transaction. Raises
    ``MigrationError`` if another transaction blocks the build for too long, or if a statement timeout cancels the
    build.
    """
    statements: list[str] = []
    for index in indexes:
        name, _, definition = index.partition(" ON ")
        statements.append(f"DROP INDEX CONCURRENTLY IF EXISTS {quoted_schema}.{name}")
        statements.append(f"CREATE INDEX CONCURRENTLY {name} ON {quoted_schema}.{definition}")

    def watch_build() -> None:
        _report_blocking_processes(database_url, connection, on_wait)
        _cancel_blocked_statements(database_url, statements, wait_seconds)

    with _open_connection(database_url, on_wait, autocommit=True) as connection:
        connection.on_wait = watch_build
        # The server enforces this timeout even if the client has disconnected. A pooler, which reports a process id of
        # its own, would pass the setting on to other clients, so there watch_build() enforces the timeout.
        connection.execute(
            "SELECT set_config('lock_timeout', %s, false) WHERE pg_backend_pid() = %s",
            [_format_lock_timeout(wait_seconds), connection.info.backend_pid],
        )
        try:
            for statement in statements:
                connection.execute(statement.encode())
        except psycopg.errors.LockNotAvailable as error:
            raise MigrationError(
                f"database: an older transaction blocked an index build for over {wait_seconds:g} s; no table was "
                "changed. Wait for the transaction or end it (outbox-mail doctor identifies it), then retry"
            ) from error
        except psycopg.errors.QueryCanceled as error:
            raise MigrationError(
                "database: a timeout set for the role or database cancelled an index build; no table was changed. "
                "Retry without the timeout: PGOPTIONS='-c statement_timeout=0'"
            ) from error


def _cancel_blocked_statements(database_url: str, statements: list[str], wait_seconds: float) -> None:
    """Cancel any of the statements that has waited too long for a lock, and then raise ``LockNotAvailable``."""
    try:
        with _open_monitoring_connection(database_url) as other:
            cancelled = other.execute(_CANCEL_BLOCKED_SQL, [statements, wait_seconds]).fetchall()
    except psycopg.Error:
        return  # The server may have no free connection slot.
    if cancelled:
        raise psycopg.errors.LockNotAvailable


def _open_monitoring_connection(database_url: str) -> TimeoutConnection:
    return open_session(database_url, part="migrate", connect_seconds=_CONNECT_SECONDS, response_timeout_seconds=5)


def _report_blocking_processes(database_url: str, connection: psycopg.Connection[Any], on_wait: WaitCallback) -> None:
    """Call ``on_wait`` with a description of each database process that is blocking the connection.

    Raises ``OperationalError`` if the server has stopped responding.
    """
    options = merge_url_options(database_url, connect_timeout=_CONNECT_SECONDS)
    if PGconn.ping(make_conninfo(database_url, **options).encode()) == Ping.NO_RESPONSE:
        connection.close()
        raise psycopg.OperationalError(
            "the server has stopped responding. Check that PostgreSQL is running, then run the migration again"
        )
    # The server may have no free connection slot.
    with suppress(psycopg.Error), _open_monitoring_connection(database_url) as other:
        for pid, name, seconds in other.execute(_BLOCKERS_SQL, [connection.info.backend_pid]):
            since = "" if seconds is None else f", whose transaction began {format_age(seconds)} ago"
            on_wait(f"waiting for database process {pid} ({name}){since}")


def _set_lock_timeout(connection: Connection, seconds: float) -> None:
    connection.execute(text("SELECT set_config('lock_timeout', :ms, true)"), {"ms": _format_lock_timeout(seconds)})


def _format_lock_timeout(seconds: float) -> str:
    if not 0 < seconds < 86_400:
        raise UsageError(
            "lock timeout",
            "must be above 0 and below 86400 seconds",
            "Pass a number of seconds in that range, such as 5",
        )
    return str(math.ceil(seconds * 1000))


def _open_connection(database_url: str, on_wait: WaitCallback, *, autocommit: bool) -> TimeoutConnection:
    connection = open_session(
        database_url,
        part="migrate",
        connect_seconds=_CONNECT_SECONDS,
        response_timeout_seconds=_RESPONSE_TIMEOUT_SECONDS,
    )
    connection.autocommit = autocommit
    connection.on_wait = lambda: _report_blocking_processes(database_url, connection, on_wait)
    return connection


@contextmanager
def _open_transaction(database_url: str, on_wait: WaitCallback = _ignore_wait_message) -> Iterator[Connection]:
    """Open a SQLAlchemy transaction that raises psycopg's exceptions instead of SQLAlchemy's wrappers.

    The URL is passed to libpq unchanged, so all of its options work (sslmode, multiple hosts, service files).
    """
    engine = create_engine(
        "postgresql+psycopg://",
        creator=lambda: _open_connection(database_url, on_wait, autocommit=False),
        # A stricter level would hold its snapshot and block concurrent index builds.
        isolation_level="READ COMMITTED",
        poolclass=NullPool,
    )
    try:
        with engine.begin() as connection:
            # Altering a large table is slow, and this session is idle while another one builds indexes.
            connection.exec_driver_sql(
                "SELECT set_config(name, '0', true) FROM pg_settings"
                " WHERE name IN ('statement_timeout', 'idle_in_transaction_session_timeout')"
            )
            yield connection
    except DBAPIError as error:
        if isinstance(error.orig, psycopg.errors.InsufficientPrivilege):
            first_line = str(error.orig).strip().partition("\n")[0]
            raise MigrationError(
                f"database: {first_line}. Run this as the owner of the tables. If they do not exist yet, "
                "ask the database owner to run: GRANT CREATE ON SCHEMA public TO …"
            ) from error
        raise error.orig or error from None
    finally:
        engine.dispose()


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
