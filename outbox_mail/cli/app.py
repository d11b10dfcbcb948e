"""The Typer application and its command registry."""

from typing import Annotated

import typer

from outbox_mail.cli.commands import (
    credentials,
    development,
    doctor,
    encrypt,
    erase,
    event_ids,
    event_preview,
    events,
    feedback,
    history,
    list_messages,
    message_actions,
    migrate,
    pause,
    person,
    preview,
    providers,
    restored,
    send_test,
    services,
    show,
    status,
    support,
    suppressions,
    templates,
)
from outbox_mail.cli.help_groups import SectionedHelpGroup

app = typer.Typer(
    name="outbox-mail",
    help=(
        "Inspect the outbox, manage messages and run the services.\n\n"
        "Set OUTBOX_MAIL_DATABASE_URL first; doctor, health, preview, providers, send-test and templates also read "
        "other settings. Exit codes: 0 success; 1 failure (not found, refused, unhealthy, database down); "
        "2 invalid arguments or settings. With --json, standard output contains exactly one JSON value."
    ),
    cls=SectionedHelpGroup,
    no_args_is_help=True,
    rich_markup_mode=None,
    pretty_exceptions_enable=False,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100},
)


def _print_version(value: bool) -> None:
    if value:
        doctor.version()
        raise typer.Exit


@app.callback()
def _declare_global_options(
    version: Annotated[
        bool, typer.Option("--version", callback=_print_version, is_eager=True, help="Print the version and exit.")
    ] = False,
    # Declared for the help page only: main.py removes the option before parsing.
    _env_file: Annotated[
        str | None,
        typer.Option("--env-file", metavar="FILE", help="Load variables from a .env file. Works with every command."),
    ] = None,
) -> None:
    """Declare the global options."""


app.command()(status.status)
app.command("list")(list_messages.list_)
app.command()(show.show)
message_actions.add_commands(app, "mail")
app.command()(erase.erase)
app.command()(pause.pause)
app.command()(pause.resume)
app.command()(restored.restored)
app.command()(development.init)
app.command()(development.dev)
app.command()(history.history)
app.command()(support.retry)
app.command()(support.resend)
app.command()(support.download)
app.command()(person.person)
app.command()(providers.providers)
app.command()(doctor.doctor)
app.command()(doctor.health)
app.command()(encrypt.encrypt)
app.command()(migrate.migrate)
app.command()(services.run)
for program in (services.relay, services.worker, services.beat, services.flower):
    app.command(context_settings=services.FORWARD_ARGUMENTS)(program)
app.command()(services.console)
app.command()(services.api)
app.command("api-token")(credentials.api_token)
app.command("console-user")(credentials.console_user)
app.command()(preview.read)
app.command()(preview.preview)
app.command("send-test")(send_test.send_test)
events.app.command("preview")(event_preview.preview)
events.app.add_typer(event_ids.app)
app.add_typer(events.app)
app.add_typer(feedback.app)
app.add_typer(suppressions.app)
app.add_typer(templates.app)
app.command()(doctor.version)
