"""The migrations: where they are, which a database still lacks, and how a team's own Alembic runs them."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from alembic import op
from alembic.config import Config
from alembic.script import Script, ScriptDirectory
from alembic.script.revision import RevisionError
from alembic.util import CommandError
from sqlalchemy import Connection

import outbox_mail
from outbox_mail.constants import VERSION_TABLE
from outbox_mail.errors import MigrationError
from outbox_mail.operations.schema.search_path import Ask, chosen, identifier
from outbox_mail.operations.schema.version import read_versions

_BY_REVISIONS: Final = "kept by the revisions of the application"
"""The comment on the version table by which others know that it is so."""


@dataclass(frozen=True, slots=True)
class Revision:
    """One migration: its number and what it does."""

    id: str
    title: str


def migrations_folder() -> Path:
    """Where the migrations are: inside the installed package, or beside it in a checkout."""
    package = Path(outbox_mail.__file__).parent
    for folder in (package / "migrations", package.parent / "migrations"):
        if (folder / "env.py").is_file():
            return folder
    raise MigrationError(f"migrations: not found in {package}. Install the package again; its files are not complete")


def after(done: Sequence[str]) -> list[Revision]:
    """The migrations that come after the version ``done``, oldest first.

    Raises ``MigrationError`` for a version that is newer than this program.
    """
    return [Revision(script.revision, script.doc) for script in _scripts_after(done)]


def to_run(ask: Ask, waiting: Sequence[Revision]) -> str:
    """What a person does to have them run."""
    if not is_kept_by_revisions(ask):
        return "Run outbox-mail migrate"
    return f"Give your own Alembic a revision with {call_for(ask, waiting)}, and run it"


def is_kept_by_revisions(ask: Ask) -> bool:
    """Whether a team's own Alembic makes the tables, by ``outbox_mail.alembic.upgrade``."""
    return list(ask(f"SELECT obj_description(to_regclass('{VERSION_TABLE}'), 'pg_class')")) == [_BY_REVISIONS]


def call_for(ask: Ask, revisions: Sequence[Revision]) -> str:
    """What runs them in a team's revision."""
    arguments = [f'"{revisions[-1].id}"']
    if before := [revision.id for revision in after([]) if revision.id < revisions[0].id]:
        arguments.append(f'since="{before[-1]}"')
    schema = chosen(ask, "")
    if [schema] != list(ask("SELECT quote_ident(current_schema())")):
        arguments.append(f'schema="{schema}"')
    return f"outbox_mail.alembic.upgrade({', '.join(arguments)})"


def run_within(version: str, *, since: str | None, schema: str) -> None:
    """Run what is missing up to ``version``, with the operations and in the transaction of a team's own revision."""
    context = op.get_context()
    if version not in {revision.id for revision in after([])}:
        raise MigrationError(f"migrations: this version of outbox-mail has no {version}. Upgrade the package first")
    # What else their revision makes goes where it went before.
    op.execute("SELECT set_config('outbox_mail.search_path', current_setting('search_path'), true)")
    done = [since] if since else []
    if not context.as_sql:
        done = enter(op.get_bind(), schema)
    elif schema:
        op.execute(f"SET LOCAL search_path = {identifier(schema)}")
    if schema:
        op.execute(f"CREATE SCHEMA IF NOT EXISTS {identifier(schema)}")
    # A naming convention of theirs would give constraints other names than later migrations and doctor look for.
    theirs = context.opts.get("target_metadata")
    context.opts["target_metadata"] = None
    try:
        for script in _scripts_after(done):
            if script.revision <= version:
                script.module.upgrade()
                done = [script.revision]
    finally:
        context.opts["target_metadata"] = theirs
    op.execute(
        f"""CREATE TABLE IF NOT EXISTS {VERSION_TABLE} (
                version_num VARCHAR(32) NOT NULL CONSTRAINT {VERSION_TABLE}_pkc PRIMARY KEY)"""
    )
    op.execute(f"DELETE FROM {VERSION_TABLE}")
    op.execute(f"INSERT INTO {VERSION_TABLE} VALUES ('{done[0]}')")
    op.execute(f"COMMENT ON TABLE {VERSION_TABLE} IS '{_BY_REVISIONS}'")
    op.execute("SELECT set_config('search_path', current_setting('outbox_mail.search_path'), true)")


def enter(connection: Connection, schema: str = "") -> list[str]:
    """Switch the transaction to ``schema``, by default the one with the outbox tables, and return its revision."""

    def ask(query: str) -> Sequence[Any]:
        return connection.exec_driver_sql(query).scalars().all()

    if where := chosen(ask, schema):
        connection.exec_driver_sql(f"SET LOCAL search_path = {where}")
    return read_versions(ask)


def _scripts_after(done: Sequence[str]) -> list[Script]:
    config = Config()
    # Alembic reads % in options as interpolation.
    config.set_main_option("script_location", str(migrations_folder()).replace("%", "%%"))
    scripts = ScriptDirectory.from_config(config)
    try:
        known = {script.revision for script in scripts.iterate_revisions(tuple(done), "base")} if done else set()
    except (CommandError, RevisionError):
        raise MigrationError(
            f"database: it was migrated to {', '.join(done)}, which this version does not know. "
            "Use the version of outbox-mail that migrated it, or a newer one"
        ) from None
    every = reversed(list(scripts.walk_revisions("base", "heads")))
    return [script for script in every if script.revision not in known]
