"""The commands, gathered."""

from __future__ import annotations

from typing import Annotated

import typer

from outbox_mail.cli.commands import (
    credentials,
    doctor,
    encrypt,
    events,
    history,
    migrate,
    person,
    preview,
    providers,
    services,
    templates,
)
from outbox_mail.cli.commands.per_channel import COMMANDS

app = typer.Typer(
    name="outbox-mail",
    help=(
        "Look at the outbox, act on messages, keep the service running.\n\n"
        "Reads OUTBOX_MAIL_DATABASE_URL; doctor, health, preview, providers, send-test and templates read other "
        "settings, too. Exit codes: 0 all is well; 1 something is not as it should be (not found, refused, unhealthy, "
        "database down); 2 the arguments or settings can't be used. With --json standard output is one JSON value and "
        "nothing else."
    ),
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
def _main(
    version: Annotated[
        bool, typer.Option("--version", callback=_print_version, is_eager=True, help="Print the version and leave.")
    ] = False,
) -> None:
    """Options of no single command."""


for name, command in COMMANDS.items():
    app.command(name)(command)
app.command()(history.history)
app.command()(person.person)
app.command()(providers.providers)
app.command()(doctor.doctor)
app.command()(doctor.health)
app.command()(encrypt.encrypt)
app.command()(migrate.migrate)
app.command()(services.run)
for program in (services.relay, services.worker, services.beat, services.flower):
    app.command(context_settings=services.PASSED_ON)(program)
app.command()(services.console)
app.command()(services.api)
app.command("api-token")(credentials.api_token)
app.command("console-user")(credentials.console_user)
app.command()(preview.read)
app.command()(preview.preview)
app.command("send-test")(preview.send_test)
app.add_typer(events.app)
app.add_typer(templates.app)
app.command()(doctor.version)
