"""The command that reads the file of destinations before relays and workers do: events check."""

from __future__ import annotations

import os
from contextlib import nullcontext
from pathlib import Path
from typing import TYPE_CHECKING

import typer

from outbox_mail.cli import options
from outbox_mail.cli.show import console, print_json, table, text, when
from outbox_mail.cli.values import DATABASE_VARIABLE, database, setting
from outbox_mail.errors import ConfigurationError, OutboxMailError

if TYPE_CHECKING:
    from outbox_mail.operations.events.check_destinations import CheckedDestination, CheckedFile


def file_of_destinations() -> Path:
    """From the environment alone, as all that is typed here. Raises ``ConfigurationError`` where it names none."""
    path = setting("OUTBOX_MAIL_DESTINATIONS")
    if not path:
        raise ConfigurationError("OUTBOX_MAIL_DESTINATIONS: is not set. Name the file that relays and workers read")
    return Path(path)


def check(json: options.Json = False) -> None:
    """Read the file of destinations as workers do: what each gets, when its next maintenance is, and what is wrong.

    Sends nothing. Connects to nothing but the database, if there is one, to compare the patterns with the types of the
    newest events. Exit code 1 when a worker would refuse the file.
    """
    from outbox_mail.operations.events.check_destinations import check as look

    path = file_of_destinations()
    with database() if setting(DATABASE_VARIABLE) else nullcontext() as connection:
        try:
            found = look(path, os.environ, connection)
        except ConfigurationError as error:
            raise OutboxMailError(str(error)) from None
    if json:
        print_json(found)
    else:
        _print(found)
    if any(one.error for one in found.destinations):
        raise typer.Exit(1)


def _print(found: CheckedFile) -> None:
    out = console()
    if not found.destinations:
        out.print(text("It names no destination. Write [destinations.NAME] with url and events below it", "yellow"))
        return
    rows = [(one.name, ", ".join(one.events), ", ".join(one.types), _maintenance(one)) for one in found.destinations]
    out.print(table(("destination", "events", "types seen of late", "next maintenance"), rows))
    for one in found.destinations:
        if one.error:
            out.print(text(one.error, "red"), soft_wrap=True)
        if one.unused:
            out.print(text(f"{one.name}: no event of late fits {', '.join(one.unused)}", "yellow"), soft_wrap=True)
    if found.unwanted:
        out.print(text(f"No destination gets {', '.join(found.unwanted)}", "yellow"), soft_wrap=True)


def _maintenance(one: CheckedDestination) -> str:
    if one.maintenance is None:
        return "–"
    return f"{when(one.maintenance.starts_at)} to {when(one.maintenance.until)} UTC ({one.maintenance.reason})"
