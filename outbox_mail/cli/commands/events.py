"""The ``outbox-mail events`` commands."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from outbox_mail.cli import options
from outbox_mail.cli.commands import actions
from outbox_mail.cli.commands.event_routes import retire, show_routes
from outbox_mail.cli.commands.history import decisions_if_gone, decisions_on
from outbox_mail.cli.commands.per_channel import group, in_words_of
from outbox_mail.cli.commands.show import LAST, columns, earlier, steps
from outbox_mail.cli.output import STYLES, console, fields, print_json, safe, table, text, when
from outbox_mail.cli.parsing import DATABASE_VARIABLE, database, entity, moment, setting, who
from outbox_mail.cli.suggestions import doubt_name
from outbox_mail.errors import ConfigurationError, OutboxMailError

if TYPE_CHECKING:
    from collections.abc import Mapping

    from outbox_mail.events.destinations.config import Described
    from outbox_mail.operations.events.check_destinations import CheckedDestination, CheckedFile
    from outbox_mail.outbox.records import Outbox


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


def _load() -> Outbox:
    from outbox_mail.events.outbox import EVENTS

    return EVENTS


def skip(
    ids: actions.Ids = None,
    *,
    reason: options.ReasonToAct = None,
    by: options.By = None,
    template: options.Template = None,
    provider: options.Provider = None,
    error_code: options.ErrorCode = None,
    entity_: options.Entity = None,
    since: options.Since = None,
    until: options.Until = None,
    failed_since: options.FailedSince = None,
    limit: actions.Most = 100,
    rate: options.Rate = None,
    dry_run: options.DryRun = False,
    yes: options.Yes = False,
    json: options.Json = False,
) -> None:
    """Let the later events of an entity pass a dead letter that keeps them waiting.

    It stays FAILED, coded skipped, and can still be requeued: the destination then gets it late, out of order. Named by
    its id, an event that waits is skipped, too: it ends FAILED, coded cancelled.
    """
    from outbox_mail.operations.messages.actions import SKIP

    wanted = actions.filter_of(
        template=template,
        provider=provider,
        error_code=error_code,
        entity_=entity_,
        since=since,
        until=until,
        failed_since=failed_since,
    )
    how = actions.How(limit, rate, dry_run=dry_run, yes=yes, json=json)
    actions.do(SKIP, ids or [], wanted, how, by=by, reason=reason)


def show(
    id_: Annotated[str, typer.Argument(metavar="ID", help="The event's id, or that of one of its deliveries.")],
    data: Annotated[bool, typer.Option("--data", help="With what the event says, which may be personal.")] = False,
    json: options.Json = False,
) -> None:
    """One event: what became of it at each destination, step by step. Looks into the archive, too.

    Receivers know the event by the same id.
    """
    from outbox_mail.operations.events import history
    from outbox_mail.operations.filters import message_id
    from outbox_mail.operations.messages.timeline import story

    id_of = message_id(id_)
    with database() as connection, decisions_if_gone(connection, id_of, json=json):
        found = history.show(connection, id_of, data=data)
        decisions = decisions_on(connection, [found["id"], *(one["id"] for one in found["deliveries"])])
        told = story(connection, found["id"], _load())
    if json:
        print_json(found | {"journal": decisions, "story": [step._asdict() for step in told.events]})
        return
    out = console()
    out.print(steps(told))
    out.print()
    out.print(fields(columns({name: value for name, value in found.items() if name != "deliveries"})))
    out.print()
    out.print(
        table(
            ("id", "destination", "status", "since", "failed", "error"),
            [
                (
                    str(one["id"]),
                    one["destination"],
                    text(one["status"], STYLES.get(one["status"], "")),
                    when(one["sent_at"] or one["failed_at"] or one["locked_at"] or one["created_at"]),
                    str(one["attempt_count"] or ""),
                    " ".join(_why(one)),
                )
                for one in found["deliveries"]
            ],
            right=("failed",),
        )
    )
    attempts = sorted(
        ((one["destination"], attempt) for one in found["deliveries"] for attempt in one["attempts"]),
        key=lambda each: each[1]["failed_at"],
    )
    if attempts:
        out.print()
        out.print(
            table(
                ("failed attempt", "destination", "class", "code", "reason"),
                [
                    (when(each["failed_at"]), name, each["error_class"], each["error_code"], each["error_message"])
                    for name, each in attempts[-LAST:]
                ],
            )
        )
        earlier(attempts)


def _why(delivery: dict[str, Any]) -> Iterator[str]:
    """What a delivery failed of or waits for, and whether others wait for it."""
    if delivery["error_code"]:
        yield delivery["error_code"]
    if hold := delivery["hold"]:
        yield f"held: {hold['reason']}"
    elif delivery["hold_id"] is not None:
        yield "behind an earlier event of its entity"
    if delivery["blocks"] and delivery["status"] == "FAILED":
        yield "(the later events of its entity wait)"


def replay(
    destination: Annotated[str, typer.Argument(help="Who gets them, by its name in the file of destinations.")],
    *,
    reason: options.ReasonToAct = None,
    by: options.By = None,
    type_: Annotated[str | None, typer.Option("--type", help="Only this type, or a pattern: order.*")] = None,
    entity_: options.Entity = None,
    since: Annotated[str | None, typer.Option(help="Emitted since; written like the --since of list.")] = None,
    until: Annotated[str | None, typer.Option(help="Emitted before; written like --since.")] = None,
    rate: options.Rate = None,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only tell how many of which type would go.")] = False,
    yes: options.Yes = False,
    json: options.Json = False,
) -> None:
    """Replay events to a destination, including those it never received. Warns if any would arrive out of order.

    Receivers see the same event ids again. One with an inbox lets none take effect twice: to have it work through them
    anew, it must forget them first. Later events of the same entities wait until these have gone, also with --rate.
    """
    from outbox_mail.operations.events.replay import Wanted, chosen, find
    from outbox_mail.operations.events.replay import replay as send

    why = "" if dry_run else actions.given(reason)
    described = chosen(_described(), destination)
    wanted = Wanted(type=type_, entity=entity(entity_), since=moment("since", since), until=moment("until", until))
    name = who(by)
    with database() as connection:
        found = find(connection, described, wanted)
        if type_ and not found.ids and "*" not in type_:
            doubt_name(connection, _load().kind, type_)
        if not json:
            rows = [(kind, f"{count:,}") for kind, count in sorted(found.by_type.items())]
            console().print(table(("type", "events"), rows, right=("events",)) if rows else "No event matches.")
        if found.out_of_order:
            sys.stderr.write(
                f"outbox-mail: warning: {found.out_of_order:,} of these events would arrive out of order, because "
                f"{destination} has already received a later event of the same entity. "
                "Check that the receiver compares sequence numbers.\n"
            )
        if found.ids and not (yes or dry_run):
            minutes = f" in {max(1, round(len(found.ids) / rate / 60)):,} min" if rate else ""
            events = f"{len(found.ids):,} events to {safe(destination)}"
            actions.confirm(f"send {events}{minutes}, ahead of pending events of the same entities?")
        done = 0 if dry_run else send(connection, described, found.ids, by=name, reason=why, wanted=wanted, rate=rate)
    if json:
        print_json(
            {"destination": destination, "found": found.by_type, "replayed": done, "out_of_order": found.out_of_order}
        )
    elif found.ids and not dry_run:
        events = "1 event goes" if done == 1 else f"{done:,} events go"
        console().print(f"{events} to {safe(destination)}.", soft_wrap=True)


def _described() -> Mapping[str, Described]:
    """From the environment alone, as all that is typed here."""
    import os

    from outbox_mail.events.destinations.config import read_destinations

    return read_destinations(file_of_destinations(), os.environ).described


def forget(
    entities: Annotated[list[str], typer.Argument(metavar="ENTITY...", help="Type and id: customer:7 order:42")],
    by: options.By = None,
    reason: options.Why = None,
    yes: options.Yes = False,
    json: options.Json = False,
) -> None:
    """Erase what the events of an entity say, for a person who wants their data gone.

    Type, number and times stay, so that the entity's order has no gap. Events that still wait for a destination are
    left, and told: skip them, or let them go, and do it again. What destinations have taken is theirs to erase.
    """
    from outbox_mail.operations.privacy.erase_events import forget as erase

    named = [found for typed in entities if (found := entity(typed))]
    name = who(by)
    if not yes:
        actions.confirm(f"erase what all events of {safe(', '.join(entities))} say?")
    listed_in = setting("OUTBOX_MAIL_ERASURE_LIST") or ""
    with database() as connection:
        done = [erase(connection, one, by=name, reason=reason, listed_in=listed_in) for one in named]
    if json:
        print_json({"forgotten": done})
    for one in done:
        name = safe(":".join(one.entity))
        if not json:
            told = f" Taken before by: {safe(', '.join(one.told))}." if one.told else ""
            console().print(f"{name}: events erased: {one.events:,}.{told}", soft_wrap=True)
        for destination, count in one.waiting:
            whom = safe(destination) if destination else "the relay"
            sys.stderr.write(f"outbox-mail: {name}: left, because they wait for {whom}: {count:,}\n")
    if any(one.waiting for one in done):
        raise typer.Exit(1)


def inbox() -> None:
    """Print the SQL that creates the table outbox_inbox, for the database of a service that receives events.

    It changes nothing where the table is there already: outbox-mail events inbox | psql "$FINANCE_DATABASE_URL"
    """
    from outbox_mail.events.inbox_store import table_sql

    sys.stdout.write(table_sql())


def secret() -> None:
    """Make a new secret, with which requests to an HTTP destination are signed. The receiver needs the same one.

    Keep it where the service's other secrets are, in a variable that the file of destinations names.
    """
    from outbox_mail.events.signing import new_secret

    sys.stdout.write(f"{new_secret()}\n")


app = group(
    "events",
    "type",
    _load,
    provider="destination",
    about="Integration events: what each destination got, what waits for it, and what it refused.",
    without=("show", "erase"),
)
app.command("show")(show)
app.command("skip")(in_words_of("type", "destination", skip))
app.command("replay")(replay)
app.command("forget")(forget)
app.command("inbox")(inbox)
app.command("secret")(secret)
app.command("check")(check)
app.command("routes")(show_routes)
app.command("retire")(retire)
