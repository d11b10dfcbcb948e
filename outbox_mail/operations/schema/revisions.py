"""List the pending migrations, and run them from an application's own Alembic revision."""

import logging
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from alembic import op
from alembic.config import Config
from alembic.script import Script, ScriptDirectory
from alembic.script.revision import RevisionError
from alembic.util import CommandError
from sqlalchemy import Connection
from sqlalchemy.exc import ProgrammingError

from outbox_mail.config.database_schema import DEFAULT_SCHEMA, read_schema
from outbox_mail.constants import VERSION_TABLE
from outbox_mail.errors import MigrationError
from outbox_mail.operations.schema.migrations_folder import find_migrations_folder
from outbox_mail.operations.schema.missing_tables import (
    build_recreate_statements,
    list_missing_tables,
)
from outbox_mail.operations.schema.name_clashes import report_name_clashes
from outbox_mail.operations.schema.plain_ids import CONVERSION_VERSION, check_plain_ids, get_search_sql
from outbox_mail.operations.schema.search_path import (
    CREATE_SCHEMA_SQL,
    SET_FUNCTION_PATHS_SQL,
    build_enter_schema_sql,
    enter_outbox_schema,
)
from outbox_mail.operations.schema.version import TABLES_VERSION, find_newer_revision, read_current_revisions
from outbox_mail.outbox.db.schema_location import QueryRunner, list_outbox_schemas

LOCK_TIMEOUT_SECONDS: Final = 5.0
_APPLICATION_MANAGED_COMMENT: Final = "kept by the revisions of the application"
"""The comment on the version table that marks the schema as managed by the application's Alembic."""

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Revision:
    """A migration's revision id and title."""

    id: str
    title: str


def list_revisions_after(applied: Sequence[str]) -> list[Revision]:
    """Return the migrations that come after the database's current revision, oldest first.

    ``applied`` contains the current revision id, or is empty for a new database. Nothing comes after the revision
    of a newer release. Raises ``MigrationError`` for any other revision that this release does not know.
    """
    return [Revision(script.revision, script.doc) for script in _list_pending_scripts(applied)]


def format_upgrade_advice(run_query: QueryRunner, pending: Sequence[Revision]) -> str:
    """Return instructions for applying the pending migrations."""
    if not is_managed_by_application(run_query):
        return "Run outbox-mail migrate"
    return f"Add a revision that calls {format_upgrade_call(run_query, pending)} to your Alembic migrations and run it"


def is_managed_by_application(run_query: QueryRunner) -> bool:
    """Return whether the application's Alembic manages the tables through ``outbox_mail.alembic.upgrade``."""
    comments = run_query(f"SELECT obj_description(to_regclass('{VERSION_TABLE}'), 'pg_class')")
    return list(comments) == [_APPLICATION_MANAGED_COMMENT]


def format_upgrade_call(run_query: QueryRunner, revisions: Sequence[Revision]) -> str:
    """Return the ``outbox_mail.alembic.upgrade(...)`` call that applies the given revisions, as source code.

    Users paste this call into one of their own Alembic migrations.
    """
    arguments = [f'"{revisions[-1].id}"']
    before = [revision.id for revision in list_revisions_after([]) if revision.id < revisions[0].id]
    if before:
        arguments.append(f'since="{before[-1]}"')
    # An earlier revision has chosen the schema, unless this is the first.
    schemas = [] if before else list_outbox_schemas(run_query)
    if len(schemas) == 1 and schemas != [DEFAULT_SCHEMA]:
        arguments.append(f'schema="{schemas[0]}"')
    return f"outbox_mail.alembic.upgrade({', '.join(arguments)})"


def upgrade_from_application_migration(version: str, *, since: str | None, schema: str) -> None:
    """Apply the outbox migrations up to ``version`` from inside one of the application's own Alembic migrations.

    The outbox migrations run in the same transaction as the application's migration.
    """
    context = op.get_context()
    _require_known_revision(version)
    if since and context.as_sql:
        _require_known_revision(since)
    # Applications also run their revisions on test databases. On SQLite, the pytest fixtures need no tables.
    if context.dialect.name == "sqlite":
        # The fileConfig() call in a standard env.py disables existing loggers, but not Alembic's.
        logging.getLogger("alembic.outbox_mail").warning("outbox_tables_skipped_on_sqlite", extra={"revision": version})
        return
    # Save these settings, so that the rest of the application's revision is unaffected.
    op.execute("SELECT set_config('outbox_mail.search_path', current_setting('search_path'), true)")
    op.execute("SELECT set_config('outbox_mail.lock_timeout', current_setting('lock_timeout'), true)")
    # A migration that waits for a lock blocks the application's inserts.
    op.execute(
        f"SELECT set_config('lock_timeout', '{LOCK_TIMEOUT_SECONDS}s', true) "
        "WHERE current_setting('lock_timeout') = '0'"
    )
    if context.as_sql:
        op.execute(build_enter_schema_sql(schema or read_schema()))
        op.execute(CREATE_SCHEMA_SQL)
        if since and since < CONVERSION_VERSION <= version:
            op.execute(get_search_sql())
        _run_scripts([since] if since else [], version)
    else:
        _upgrade_online(op.get_bind(), version, schema)
    op.execute("SELECT set_config('search_path', current_setting('outbox_mail.search_path'), true)")
    op.execute("SELECT set_config('lock_timeout', current_setting('outbox_mail.lock_timeout'), true)")


def _upgrade_online(connection: Connection, version: str, schema: str) -> None:
    """Apply the migrations that the database lacks, up to ``version``, and recreate dropped tables."""
    run_query = make_sqlalchemy_query_runner(connection)
    enter_outbox_schema(connection.exec_driver_sql, schema, create=True)
    applied = read_current_revisions(run_query)
    newer_revision = find_newer_revision(applied)
    if newer_revision:
        _log.warning("schema_newer", extra={"revision": newer_revision})
    else:
        if max(applied, default="") < CONVERSION_VERSION <= version:
            check_plain_ids(connection.exec_driver_sql, run_query)
        with report_name_clashes(run_query, ProgrammingError, since=max(applied, default=""), version=version):
            _run_scripts(applied, version)
    _recreate_dropped_tables(connection)


def _require_known_revision(version: str) -> None:
    if version not in {revision.id for revision in list_revisions_after([])}:
        raise MigrationError(
            f"migrations: this version of outbox-mail has no revision {version}. "
            "Check the revision number, or upgrade outbox-mail"
        )


def _run_scripts(applied: Sequence[str], version: str) -> None:
    """Run the migrations after ``applied`` up to ``version`` in the current Alembic context, and record the result."""
    context = op.get_context()
    # The application's naming convention would change the constraint names that later migrations and doctor expect.
    application_metadata = context.opts.get("target_metadata")
    context.opts["target_metadata"] = None
    try:
        for script in _list_pending_scripts(applied):
            if script.revision <= version:
                script.module.upgrade()
                applied = [script.revision]
    finally:
        context.opts["target_metadata"] = application_metadata
    op.execute(
        f"""CREATE TABLE IF NOT EXISTS {VERSION_TABLE} (
                version_num VARCHAR(32) NOT NULL CONSTRAINT {VERSION_TABLE}_pkc PRIMARY KEY)"""
    )
    op.execute(SET_FUNCTION_PATHS_SQL)
    op.execute(f"DELETE FROM {VERSION_TABLE}")
    op.execute(f"INSERT INTO {VERSION_TABLE} VALUES ('{applied[0]}')")
    op.execute(f"COMMENT ON TABLE {VERSION_TABLE} IS '{_APPLICATION_MANAGED_COMMENT}'")


def _recreate_dropped_tables(connection: Connection) -> None:
    """Recreate the tables that are missing, unless a pending migration changes a table."""
    run_query = make_sqlalchemy_query_runner(connection)
    applied = read_current_revisions(run_query)
    missing_tables = list_missing_tables(run_query)
    if not missing_tables or max(applied) < TABLES_VERSION:
        return
    for statement in build_recreate_statements(run_query, missing_tables, applied):
        connection.exec_driver_sql(statement, execution_options={"no_parameters": True})
    _log.warning("tables_recreated", extra={"tables": missing_tables})


def make_sqlalchemy_query_runner(connection: Connection) -> QueryRunner:
    """Return a function that runs a query on this connection and returns the first column of the result."""
    return lambda query: connection.exec_driver_sql(query).scalars().all()


def _list_pending_scripts(applied: Sequence[str]) -> list[Script]:
    if find_newer_revision(applied):
        return []
    config = Config()
    # Alembic treats % in options as interpolation.
    config.set_main_option("script_location", str(find_migrations_folder()).replace("%", "%%"))
    scripts = ScriptDirectory.from_config(config)
    known: set[str] = set()
    try:
        if applied:
            known = {script.revision for script in scripts.iterate_revisions(tuple(applied), "base")}
    except CommandError, RevisionError:
        raise MigrationError(
            f"database: the schema is at revision {', '.join(applied)}, which is unknown to this release. "
            "Use the version of outbox-mail that migrated it, or a newer one"
        ) from None
    all_scripts = reversed(list(scripts.walk_revisions("base", "heads")))
    return [script for script in all_scripts if script.revision not in known]
