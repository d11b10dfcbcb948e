"""The ``init`` and ``dev`` commands."""

from enum import StrEnum
from pathlib import Path
from typing import Annotated

import typer

from outbox_mail.cli.environment import read_setting
from outbox_mail.config.extras import require_extras
from outbox_mail.config.platforms import require_posix
from outbox_mail.errors import UsageError
lazy from outbox_mail.dev.stack import StackOptions, run_stack
lazy from outbox_mail.operations.starter_files import EXAMPLE, create_starter_files


class DatabaseChoice(StrEnum):
    """The database that ``dev`` uses."""

    AUTO = "auto"
    EMBEDDED = "embedded"
    CONFIGURED = "configured"


def init() -> None:
    """Create a starter template and an example script.

    Existing files and templates are never changed.
    """
    locations = [each.strip() for each in (read_setting("OUTBOX_MAIL_TEMPLATES") or "templates").split(",")]
    folders = [each for each in locations if each and not each.startswith(("package:", "database:"))]
    if not folders:
        raise UsageError(
            "OUTBOX_MAIL_TEMPLATES",
            "lists no folder for the starter template",
            "Add a folder name, such as 'templates'",
        )
    for path, created in create_starter_files(Path(folders[0])).items():
        if created:
            typer.echo(f"Created {path}")
        else:
            typer.echo(f"Kept {path}, which already exists")
    typer.echo(f"Next: outbox-mail dev -- python {EXAMPLE}")


def dev(
    command: Annotated[
        list[str] | None,
        typer.Argument(metavar="[-- COMMAND]", help="A program to run with the development settings."),
    ] = None,
    *,
    database: Annotated[
        DatabaseChoice,
        typer.Option(
            help="'auto' uses OUTBOX_MAIL_DATABASE_URL if it is set, but rejects a database that may be shared. "
            "'configured' skips that check, and 'embedded' ignores the variable."
        ),
    ] = DatabaseChoice.AUTO,
    send_email: Annotated[
        bool, typer.Option("--send-email", help="Send email to real recipients through the configured provider.")
    ] = False,
    send_events: Annotated[bool, typer.Option("--send-events", help="Deliver events to remote destinations.")] = False,
    redis: Annotated[
        bool, typer.Option("--redis", help="Also start Redis for your application, and set REDIS_URL.")
    ] = False,
    exit_with_command: Annotated[bool, typer.Option("--exit", help="Stop as soon as COMMAND exits.")] = False,
    viewer_port: Annotated[
        int | None, typer.Option(min=0, max=65_535, help="The mail viewer's port. Default: 8025, or any free port.")
    ] = None,
    console_port: Annotated[
        int | None, typer.Option(min=0, max=65_535, help="The console's port. Default: 8900, or any free port.")
    ] = None,
) -> None:
    """Run PostgreSQL, delivery, a mail viewer and the console for development.

    Runs until you press Ctrl-C or COMMAND fails. Email goes to the viewer instead of its recipients, and events reach
    only destinations on this machine. Data is stored in the .state folder.
    """
    require_posix("dev")
    require_extras("dev", "embedded")
    if exit_with_command and not command:
        raise UsageError(
            "--exit", "COMMAND is missing", "Add the command after --, as in outbox-mail dev --exit -- pytest"
        )

    options = StackOptions(
        command or (),
        database=database.value,
        send_email=send_email,
        send_events=send_events,
        redis=redis,
        exit_with_command=exit_with_command,
        viewer_port=viewer_port,
        console_port=console_port,
    )
    raise typer.Exit(run_stack(options))
