"""The command that makes the tables."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from outbox_mail.cli import options
from outbox_mail.cli.output import console, print_json, safe
from outbox_mail.cli.parsing import database, database_url, setting
from outbox_mail.errors import UsageError

if TYPE_CHECKING:
    from outbox_mail.operations.schema.revisions import Revision


def migrate(
    sql: Annotated[
        bool, typer.Option("--sql", help="Print the SQL for an empty database instead; needs none.")
    ] = False,
    roles: Annotated[
        bool,
        typer.Option("--roles", help="Print the SQL for roles that may do one part's work alone; needs no database."),
    ] = False,
    prefix: Annotated[
        str | None, typer.Option("--prefix", help="What the names of these roles begin with. Default: outbox_")
    ] = None,
    check: Annotated[
        bool, typer.Option("--check", help="Only tell what is not run; exit code 1 when something.")
    ] = False,
    json: options.Json = False,
) -> None:
    """Bring the database's tables to this version. Safe to start twice at once.

    Gives up, with nothing changed, rather than wait longer than 5 s for a table that others keep locked. An index of a
    table in use waits for older transactions, such as a pg_dump: it says for which, and gives up after 2 minutes. Where
    OUTBOX_MAIL_SCHEMA names a schema of the database, the tables are made in it.
    """
    from outbox_mail.operations import migrate as migrations
    from outbox_mail.operations.schema.grants import roles_sql
    from outbox_mail.operations.schema.revisions import to_run

    schema = setting("OUTBOX_MAIL_SCHEMA") or ""
    if prefix is not None and not roles:
        raise UsageError("--prefix", "it is for --roles alone", "Leave it out")
    if sql or roles:
        if [sql, roles, check, json].count(True) > 1:
            raise UsageError("--sql" if sql else "--roles", "it goes with no other option", "Leave the others out")
        sys.stdout.write(migrations.migration_sql(schema) if sql else roles_sql(schema, prefix=prefix))
        return
    if check:
        waiting = migrations.pending(database_url(), schema=schema)
        if json:
            print_json({"pending": waiting})
        else:
            _tell("not run", waiting, "All migrations are run.")
            if waiting:
                with database() as connection:
                    console().print(f"→ {to_run(migrations.asking(connection), waiting)}")
        raise typer.Exit(1 if waiting else 0)
    _run(schema, json=json)


def _run(schema: str, *, json: bool) -> None:
    from outbox_mail.operations import migrate as migrations
    from outbox_mail.operations.schema.revisions import call_for, is_kept_by_revisions
    from outbox_mail.operations.schema.search_path import identifier, path_to_set

    done = migrations.migrate(database_url(), schema=schema, on_wait=_tell_wait)
    if json:
        print_json({"applied": done})
        return
    _tell("run", done, "All migrations were run already.")
    with database() as connection:
        ask = migrations.asking(connection)
        if done and is_kept_by_revisions(ask):
            console().print(f"→ For its other databases, give your own Alembic a revision with {call_for(ask, done)}")
        if schema and (path := path_to_set(ask, identifier(schema))):
            console().print(f"→ Now let all roles find the tables there, as the owner of the database:\n    {path};")
        granted = ask("SELECT 1 FROM pg_class WHERE oid = 'outbox_processes'::regclass AND relacl IS NOT NULL")
        if done and granted:
            console().print(
                "→ Roles that may use the older tables need rights on the new ones: outbox-mail migrate --roles"
            )
    if migrations.alembic_to_warn(database_url(), Path.cwd(), ran=bool(done)):
        console().print(f"\n{migrations.KEEP_OUT}")


def _tell_wait(said: str) -> None:
    sys.stderr.write(f"outbox-mail: {safe(said)}\n")


def _tell(what: str, revisions: list[Revision], otherwise: str) -> None:
    for revision in revisions:
        console().print(f"{what}: {revision.id} {safe(revision.title)}")
    if not revisions:
        console().print(otherwise)
