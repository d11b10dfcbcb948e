"""The ``outbox-mail events`` commands."""

from __future__ import annotations

import os
import sys
from contextlib import nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from outbox_mail.cli import options
from outbox_mail.cli.commands import actions, list_messages, message_actions, pause, status
from outbox_mail.cli.commands.event_routes import rename, retire, show_routes
from outbox_mail.cli.commands.show import show_event
from outbox_mail.cli.help_groups import SectionedHelpGroup
from outbox_mail.cli.output import (
    build_table,
    build_text,
    create_console,
    escape_control_characters,
    format_time,
    print_json,
)
from outbox_mail.cli.parsing import (
    DATABASE_VARIABLE,
    connect_database,
    get_operator_name,
    parse_entity,
    parse_time_range,
    read_setting,
)
from outbox_mail.cli.suggestions import reject_misspelt_name, warn_unknown_name
from outbox_mail.errors import ConfigurationError, OutboxMailError
from outbox_mail.text import format_quantity

if TYPE_CHECKING:
    from collections.abc import Mapping

    from psycopg import Connection

    from outbox_mail.events.destinations.config import DestinationConfig
    from outbox_mail.operations.events.check_destinations import DestinationReport, DestinationsFileReport
    from outbox_mail.operations.events.replay import ReplayPlan
    from outbox_mail.operations.privacy.erase_events import EventErasureResult
    from outbox_mail.outbox.records import Outbox

_NOTHING_TO_REPLAY: Final = "No event matches. A replay leaves out erased events, and pending or failed deliveries."


def get_destinations_path() -> Path:
    """Return the path of the destinations file, or raise ``ConfigurationError`` if it is not set."""
    path = read_setting("OUTBOX_MAIL_DESTINATIONS")
    if not path:
        raise ConfigurationError(
            "OUTBOX_MAIL_DESTINATIONS: is not set. Set it to the path of the destinations file that your "
            "relays and workers use"
        )
    return Path(path)


def check(json: options.Json = False) -> None:
    """Validate the destinations file.

    Shows each destination's subscriptions and next maintenance window, and compares them with recent events. The
    destinations themselves are not contacted. Exits with 1 if a worker would reject the file.
    """
    from outbox_mail.operations.events.check_destinations import check_destinations_file

    path = get_destinations_path()
    with connect_database() if read_setting(DATABASE_VARIABLE) else nullcontext() as connection:
        try:
            found = check_destinations_file(path, os.environ, connection)
        except ConfigurationError as error:
            raise OutboxMailError(str(error)) from None
    if json:
        print_json(found)
    else:
        _print_report(found)
    if any(item.error for item in found.destinations):
        raise typer.Exit(1)


def _print_report(found: DestinationsFileReport) -> None:
    out = create_console()
    if not found.destinations:
        out.print(
            build_text(
                "The file defines no destinations. Add a [destinations.NAME] section with the keys 'url' and 'events'",
                "yellow",
            )
        )
        return
    rows = [
        (item.name, ", ".join(item.events), ", ".join(item.types), _format_next_maintenance_window(item))
        for item in found.destinations
    ]
    out.print(
        build_table(
            ("destination", "events", "recent types", "next maintenance"),
            rows,
            optional=("next maintenance", "recent types"),
        )
    )
    for item in found.destinations:
        if item.error:
            out.print(build_text(item.error, "red"), soft_wrap=True)
        if item.unused:
            out.print(
                build_text(f"{item.name}: no recent event matches {', '.join(item.unused)}", "yellow"), soft_wrap=True
            )
    if found.unwanted:
        out.print(build_text(f"No destination subscribes to {', '.join(found.unwanted)}", "yellow"), soft_wrap=True)
    for warning in found.warnings:
        out.print(build_text(warning, "yellow"), soft_wrap=True)


def _format_next_maintenance_window(item: DestinationReport) -> str:
    if item.maintenance is None:
        return "–"
    window = item.maintenance
    return f"{format_time(window.starts_at)} to {format_time(window.until)} UTC ({window.reason})"


def _load_events_outbox() -> Outbox:
    from outbox_mail.events.outbox import EVENTS

    return EVENTS


def replay(
    destination: Annotated[str, typer.Argument(help="The name of the destination.")],
    *,
    reason: options.ActionReason = None,
    by: options.OperatorName = None,
    type_: Annotated[
        str | None, typer.Option("--type", help="Filter by event type, or by a pattern such as order.*")
    ] = None,
    entity_: options.Entity = None,
    since: Annotated[
        str | None,
        typer.Option(help="Replay only events emitted or delivered since this time, such as 2h, 09:30 or 2026-07-01."),
    ] = None,
    until: Annotated[str | None, typer.Option(help="Replay only events emitted before this time.")] = None,
    rate: options.Rate = None,
    keep_ids: Annotated[
        bool,
        typer.Option("--keep-ids", help="Keep passing the stored remote ids. Use it only if no document was lost."),
    ] = False,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Count the events by type without replaying them.")
    ] = False,
    force: options.Force = False,
    yes: options.Yes = False,
    json: options.Json = False,
) -> None:
    """Send past events to a destination, whether or not it has received them before.

    For a FAILED delivery, use events requeue. For an email, use resend.

    The command warns if an event would arrive out of order. Replayed events keep their ids, so an inbox ignores them
    unless you first delete their entries. Newer events for the same entities wait for the replayed events, even if
    --rate slows the replay down.

    Remote ids that were assigned since --since, or by a replayed event, are not passed on until they are renewed.
    """
    from outbox_mail.operations.events.replay import (
        ReplayFilter,
        describe_unreplayed_events,
        get_destination,
        plan_replay,
        replay_events,
    )

    audit_reason = "" if dry_run else actions.require_reason(reason)
    start, end = parse_time_range(since, until)
    described = get_destination(_load_destinations(), destination)
    criteria = ReplayFilter(type=type_, entity=parse_entity(entity_), since=start, until=end)
    name = get_operator_name(by)
    with connect_database() as connection:
        found = plan_replay(connection, described, criteria)
        if type_ and not found.ids and "*" not in type_:
            _check_event_type(connection, type_, force=force)
        if not json:
            _print_replay_plan(found)
        _warn_about_replay(destination, found, keep_ids=keep_ids)
        stale = 0 if keep_ids else found.stale_ids
        done = 0
        if not dry_run:
            if (found.ids or stale) and not yes:
                _confirm_replay(destination, len(found.ids), rate)
            done = replay_events(
                connection,
                described,
                found.ids,
                by=name,
                reason=audit_reason,
                criteria=criteria,
                rate=rate,
                keep_ids=keep_ids,
            )
    if json:
        print_json(
            {
                "destination": destination,
                "found": found.by_type,
                "replayed": done,
                "out_of_order": found.out_of_order,
                "stale_ids": stale,
            }
        )
    elif dry_run:
        typer.echo("Nothing was changed.")
    else:
        _print_replay(destination, planned=len(found.ids), done=done, stale=stale)
    if not dry_run and done < len(found.ids):
        sys.stderr.write(f"outbox-mail: {describe_unreplayed_events(len(found.ids) - done)}\n")
        raise typer.Exit(1)


def _print_replay_plan(plan: ReplayPlan) -> None:
    rows = [(kind, f"{count:,}") for kind, count in sorted(plan.by_type.items())]
    if rows:
        create_console().print(build_table(("type", "events"), rows, right=("events",)))
    else:
        create_console().print(_NOTHING_TO_REPLAY)


def _warn_about_replay(destination: str, plan: ReplayPlan, *, keep_ids: bool) -> None:
    """Warn about events that would arrive out of order, stale remote ids and duplicate documents."""
    if plan.out_of_order:
        sys.stderr.write(
            f"outbox-mail: warning: {plan.out_of_order:,} of these events would arrive out of order, because "
            f"{destination} has already received a later event of the same entity. "
            "Check that the receiver compares sequence numbers.\n"
        )
    if plan.stale_ids and keep_ids:
        sys.stderr.write(
            "outbox-mail: warning: --keep-ids still calls your function for each event. It will create documents "
            "again unless it checks event.remote_id or looks for each document first.\n"
        )
    elif plan.stale_ids:
        stale = format_quantity(plan.stale_ids, "remote id")
        shortfall = f", and cannot renew {plan.unrenewed_ids:,} of them" if plan.unrenewed_ids else ""
        sys.stderr.write(
            f"outbox-mail: warning: the replay marks {stale} as stale{shortfall}. "
            "Events wait for a stale id until it is renewed, set, cleared or "
            "confirmed. A function that does not look for a document first will create it again. "
            f"If {destination} has lost no documents, add --keep-ids, but the function will still create them again "
            "unless it checks event.remote_id.\n"
        )


def _confirm_replay(destination: str, count: int, rate: float | None) -> None:
    action = f"send {format_quantity(count, 'event')} to {escape_control_characters(destination)}"
    if rate:
        minutes = max(1, round(count / rate / 60))
        action += f" in {minutes:,} min"
    actions.confirm(f"{action}, ahead of pending events of the same entities?")


def _check_event_type(connection: Connection[Any], type_: str, *, force: bool) -> None:
    """Refuse a misspelt event type, and warn about any other unknown type."""
    outbox = _load_events_outbox()
    if not force:
        reject_misspelt_name(connection, outbox.kind, type_, outbox)
    warn_unknown_name(connection, outbox.kind, type_, outbox)


def _print_replay(destination: str, *, planned: int, done: int, stale: int) -> None:
    if stale:
        typer.echo(f"Marked {format_quantity(stale, 'remote id')} as stale.")
    if planned:
        typer.echo(f"{format_quantity(done, 'event')} will be sent to {escape_control_characters(destination)}.")


def _load_destinations() -> Mapping[str, DestinationConfig]:
    """Read the destinations file named in the environment."""
    import os

    from outbox_mail.events.destinations.config import read_destinations

    return read_destinations(get_destinations_path(), os.environ).configs


def forget(
    entities: Annotated[
        list[str],
        typer.Argument(
            metavar="ENTITY...", help="The entities whose event payloads to erase, each as TYPE:ID, such as customer:7."
        ),
    ],
    by: options.OperatorName = None,
    reason: options.OptionalReason = None,
    yes: options.Yes = False,
    json: options.Json = False,
) -> None:
    """Erase the payloads of an entity's events, for example for a GDPR request.

    For all of a person's data, use person --erase. For single emails, use erase.

    Each event keeps its type, sequence number and timestamps, so the sequence has no gaps. Undelivered events are
    reported but not erased. Destinations must erase their own copies.
    """
    from outbox_mail.events.outbox import EVENTS
    from outbox_mail.operations.close_matches import is_misspelt_entity
    from outbox_mail.operations.privacy.erase_events import count_unrouted_events
    from outbox_mail.operations.privacy.erase_events import erase_entity_events as erase
    from outbox_mail.operations.privacy.erasure_reports import describe_unrouted_events

    named = [parse_entity(raw) for raw in entities]
    name = get_operator_name(by)
    with connect_database() as connection:
        unrouted = sum(count_unrouted_events(connection, entity=item) for item in set(named))
    if unrouted:
        sys.stderr.write(f"outbox-mail: {describe_unrouted_events(unrouted)}\n")
    if not yes:
        actions.confirm(f"erase the payloads of all events of {escape_control_characters(', '.join(entities))}?")
    erasure_log_path = read_setting("OUTBOX_MAIL_ERASURE_LIST") or ""
    with connect_database() as connection:
        done = [erase(connection, item, by=name, reason=reason, erasure_log_path=erasure_log_path) for item in named]
        unmatched = [":".join(item.entity) for item in done if not item.events]
        for entity in unmatched:
            warn_unknown_name(connection, "entity", entity, EVENTS)
        is_misspelt = any(is_misspelt_entity(connection, EVENTS, entity) for entity in unmatched)
    if json:
        print_json({"forgotten": done})
    for item in done:
        name = escape_control_characters(":".join(item.entity))
        if not json:
            summary = f" Already delivered to: {escape_control_characters(', '.join(item.told))}." if item.told else ""
            create_console().print(
                f"{name}: erased the data of {format_quantity(item.events, 'event')}.{summary}", soft_wrap=True
            )
        _warn_about_unerased_data(name, item)
    if is_misspelt or any(item.waiting for item in done):
        raise typer.Exit(1)


def _warn_about_unerased_data(name: str, result: EventErasureResult) -> None:
    """Report the entity's own undelivered events, and the other entities' events that need its remote id."""
    from outbox_mail.operations.privacy.erasure_reports import UNROUTED_EVENTS_REMEDY

    for destination, count in result.waiting:
        target = escape_control_characters(destination) if destination else f"the relay. {UNROUTED_EVENTS_REMEDY}"
        dependents = [entity for waits_for, entity in result.dependents if waits_for == destination]
        own_count = count - len(dependents)
        if own_count > 0:
            sys.stderr.write(
                f"outbox-mail: {name}: did not erase {format_quantity(own_count, 'event')} still waiting for {target}\n"
            )
        if dependents:
            entities = escape_control_characters(", ".join(sorted(set(dependents))))
            sys.stderr.write(
                f"outbox-mail: {name}: kept a remote id that undelivered events of {entities} still need at "
                f"{escape_control_characters(destination) or 'their destinations'}. "
                "Repeat the command after they are delivered or skipped\n"
            )


def inbox() -> None:
    """Print the SQL that creates outbox_inbox in a receiver's database.

    The SQL is idempotent. Example: outbox-mail events inbox | psql "$FINANCE_DATABASE_URL"
    """
    from outbox_mail.events.inbox_store import build_create_inbox_table_sql

    sys.stdout.write(build_create_inbox_table_sql())


def secret() -> None:
    """Generate a signing secret for an HTTP destination.

    Share the secret with the receiver, and store it in an environment variable that the destinations file refers to.
    """
    from outbox_mail.events.signing import generate_secret

    sys.stdout.write(f"{generate_secret()}\n")


app = typer.Typer(
    name="events",
    help="Inspect and manage integration events.",
    cls=SectionedHelpGroup,
    no_args_is_help=True,
    rich_markup_mode=None,
    pretty_exceptions_enable=False,
)
app.command("status")(status.status_events)
app.command("list")(list_messages.list_events)
message_actions.add_commands(app, "events")
app.command("pause")(pause.pause_events)
app.command("resume")(pause.resume_events)
app.command("show")(show_event)
app.command("replay")(replay)
app.command("forget")(forget)
app.command("inbox")(inbox)
app.command("secret")(secret)
app.command("check")(check)
app.command("routes")(show_routes)
app.command("retire")(retire)
app.command("rename")(rename)
