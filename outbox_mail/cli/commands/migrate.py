"""The ``migrate`` command."""

import sys
from functools import partial
from typing import Annotated

import typer

from outbox_mail.cli import options
from outbox_mail.cli.environment import connect_database, read_database_url, read_setting
from outbox_mail.cli.output import escape_control_characters, print_json
from outbox_mail.config.database_schema import SCHEMA_VARIABLE
from outbox_mail.errors import UsageError
lazy from outbox_mail.cli.commands.actions import confirm
lazy from outbox_mail.operations import migrate as migrations
lazy from outbox_mail.operations.schema.plain_ids import PlainIdsError
lazy from outbox_mail.operations.schema.public_access import find_public_access
lazy from outbox_mail.operations.schema.revisions import (
    Revision,
    format_upgrade_advice,
    format_upgrade_call,
    is_managed_by_application,
)
lazy from outbox_mail.operations.schema.role_script import build_roles_sql
lazy from outbox_mail.operations.schema.version import (
    describe_newer_revision,
)


def migrate(
    sql: Annotated[
        bool,
        typer.Option(
            "--sql", help="Print the SQL that creates the tables in an empty database, instead of running it."
        ),
    ] = False,
    roles: Annotated[
        bool,
        typer.Option(
            "--roles",
            help="Print the SQL that creates least-privilege database roles. Does not connect to the database.",
        ),
    ] = False,
    prefix: Annotated[str | None, typer.Option("--prefix", help="The prefix for role names. Default: outbox_")] = None,
    check: Annotated[
        bool,
        typer.Option("--check", help="List pending migrations and missing tables, and exit with 1 if there are any."),
    ] = False,
    yes: options.Yes = False,
    json: options.Json = False,
) -> None:
    """Create or upgrade the database tables.

    Concurrent runs are safe. If a table stays locked for 5 seconds, the command aborts without making changes. Building
    an index waits up to 2 minutes for older transactions, such as pg_dump. A new outbox is created in the schema
    outbox_mail, or in the one that OUTBOX_MAIL_SCHEMA names. Tables that have been dropped are recreated, empty. If a
    newer release has migrated the database, the command prints a notice and changes nothing.

    If stored messages have plain account ids, the command lists the accounts and the upgrade steps, and asks before it
    converts them. Without a terminal, it then changes nothing unless you pass --yes.
    """
    schema = read_setting(SCHEMA_VARIABLE) or ""
    if prefix is not None and not roles:
        raise UsageError("--prefix", "requires --roles", "Add --roles or remove --prefix")
    if (sql or roles) and sum([sql, roles, check, yes, json]) > 1:
        option = "--sql" if sql else "--roles"
        raise UsageError(option, "cannot be combined with other options", "Remove the other options")
    if sql:
        sys.stdout.write(migrations.build_migration_sql(schema))
    elif roles:
        sys.stdout.write(build_roles_sql(schema, prefix=prefix))
    elif check:
        _check_migrations(schema, json=json)
    else:
        _apply_migrations(schema, yes=yes, json=json)


def _check_migrations(schema: str, *, json: bool) -> None:

    state = migrations.read_schema_state(read_database_url(), schema=schema)
    if state.newer_revision:
        _print_notice(describe_newer_revision(state.newer_revision))
    if state.missing_tables:
        _print_notice(
            f"These tables are missing: {', '.join(state.missing_tables)}. Restore them from a backup, or run "
            "outbox-mail migrate to recreate them without their data."
        )
    if json:
        print_json({"pending": state.pending})
    else:
        _print_revisions("pending", state.pending, "No pending migrations.")
        if state.pending:
            with connect_database(allow_outdated=True) as connection:
                run_query = migrations.make_query_runner(connection)
                advice = format_upgrade_advice(run_query, state.pending)
                typer.echo(escape_control_characters(f"→ {advice}"))
    try:
        migrations.check_conversion(read_database_url(), state.pending, schema=schema)
    except PlainIdsError as error:
        _print_steps(error)
    raise typer.Exit(1 if state.pending or state.missing_tables else 0)


def _apply_migrations(schema: str, *, yes: bool, json: bool) -> None:
    upgrade = partial(migrations.upgrade_schema, read_database_url(), schema=schema, on_wait=_print_notice)
    try:
        before = upgrade()
    except PlainIdsError as error:
        _print_steps(error)
        if not yes:
            confirm("convert the stored email of these accounts?")
        before = upgrade(convert_plain_ids=True)
    applied = before.pending
    if json:
        print_json({"applied": applied})
    else:
        _print_revisions("applied", applied, "No migrations to apply.")
    # Above a long list of revisions, a notice would be overlooked.
    for notice in migrations.list_upgrade_notices(before):
        _print_notice(notice)
    if json:
        return
    with connect_database(allow_outdated=True) as connection:
        run_query = migrations.make_query_runner(connection)
        if applied and is_managed_by_application(run_query):
            typer.echo(
                "→ To upgrade your other databases, add an Alembic revision with "
                f"{format_upgrade_call(run_query, applied)}"
            )
        granted = run_query("SELECT 1 FROM pg_class WHERE oid = to_regclass('outbox_processes') AND relacl IS NOT NULL")
        if granted and (applied or before.missing_tables):
            typer.echo(
                "→ To update the privileges of existing roles, apply the SQL printed by outbox-mail migrate --roles"
            )
        access = find_public_access(connection)
        if access:
            typer.echo(escape_control_characters(f"→ {access.description}. As their owner, run: {access.revoke_sql}"))


def _print_steps(error: PlainIdsError) -> None:
    for line in error.lines:
        _print_notice(line)


def _print_notice(notice: str) -> None:
    sys.stderr.write(f"outbox-mail: {escape_control_characters(notice)}\n")


def _print_revisions(label: str, revisions: list[Revision], empty_text: str) -> None:
    for revision in revisions:
        typer.echo(f"{label}: {revision.id} {escape_control_characters(revision.title)}")
    if not revisions:
        typer.echo(empty_text)
