"""The commands ``events routes`` and ``events retire``."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from outbox_mail.cli import options
from outbox_mail.cli.commands import actions
from outbox_mail.cli.output import build_table, create_console, escape_control_characters, format_time, print_json
from outbox_mail.cli.parsing import connect_database, get_operator_name, read_setting

if TYPE_CHECKING:
    from outbox_mail.events.routes import Route


def show_routes(json: options.Json = False) -> None:
    """List the active event routes and the running processes that use them."""
    from outbox_mail.events.routes import list_routes

    with connect_database() as connection:
        routes = list_routes(connection)
    if json:
        print_json({"routes": routes})
    elif routes:
        _print_routes(routes)
    else:
        create_console().print("There are no active routes. Start a relay or worker with OUTBOX_MAIL_DESTINATIONS set.")


def retire(
    destination: Annotated[str, typer.Argument(help="The name of the destination.")],
    *,
    reason: Annotated[
        str | None, typer.Option(help="The reason to record in the audit log. Omit personal data. Required.")
    ] = None,
    by: options.OperatorName = None,
    yes: options.Yes = False,
    json: options.Json = False,
) -> None:
    """Stop routing new events to a destination that is no longer configured.

    A route stays active if the local destinations file or a running process still uses it. Pending deliveries are
    kept. To drop them, run outbox-mail events cancel.
    """
    from outbox_mail.events.destinations.config import read_destinations
    from outbox_mail.operations.events.retire_routes import find_unused_routes, retire_routes

    reason, operator = actions.require_reason(reason), get_operator_name(by)
    path = read_setting("OUTBOX_MAIL_DESTINATIONS")
    configured = read_destinations(Path(path), os.environ).configs if path else {}
    with connect_database() as connection:
        unused = find_unused_routes(connection, destination, configured)
        if not json:
            _print_routes(unused)
        if not yes:
            actions.confirm(f"retire the unused routes of {escape_control_characters(destination)}?")
        retired = retire_routes(connection, unused, by=operator, reason=reason)
    if json:
        print_json({"retired": retired})
    else:
        create_console().print(f"Routes retired: {len(retired)} of {len(unused)}.")
    if len(retired) < len(unused):
        raise typer.Exit(1)


def _print_routes(routes: Sequence[Route]) -> None:
    rows = [
        (
            route.destination + (" (backfilling)" if route.backfilling else ""),
            ", ".join(route.events),
            route.after_failure,
            ", ".join(route.maintenance),
            format_time(route.registered_at),
            ", ".join(route.processes) or "no running process",
        )
        for route in routes
    ]
    create_console().print(
        build_table(("destination", "events", "after failure", "maintenance", "registered", "used by"), rows)
    )
