"""Commands that hold messages back and let them go: pause, resume."""

from __future__ import annotations

import shlex
from datetime import datetime, timedelta
from enum import StrEnum
from typing import TYPE_CHECKING, Annotated, Final

import typer

from outbox_mail.cli import options
from outbox_mail.cli.output import ago, console, messages, print_json, safe, when
from outbox_mail.cli.parsing import CHANNEL, channel, coming, database, is_bare_clock, local_zone, who
from outbox_mail.cli.suggestions import doubt_name
from outbox_mail.errors import UsageError
from outbox_mail.operations.formatting import command
from outbox_mail.operations.holds.scope import Scope

if TYPE_CHECKING:
    from outbox_mail.operations.holds.pause_resume import Hold

ScopeArgument = Annotated[
    Scope,
    typer.Argument(help="What: everything, or one template, provider, tag, ordering key; or a destination of events."),
]
_LONG: Final = timedelta(hours=12)
Value = Annotated[str, typer.Argument(help="Which one; none for all.")]


class HoldKind(StrEnum):
    """The kinds of hold that an operator can lift."""

    PAUSE = "pause"
    MAINTENANCE = "maintenance"
    BREAKER = "breaker"


def pause(
    scope: ScopeArgument,
    value: Value = "",
    *,
    reason: options.Reason,
    starts: Annotated[
        str | None,
        typer.Option(
            "--from",
            help="Planned: in 30m, 2h; at 22:00, the next time it is that on this machine; or at "
            '"2026-07-01 09:30 Europe/Istanbul" (UTC without a place). Default: now.',
        ),
    ] = None,
    until: Annotated[
        str | None, typer.Option(help="Lifted by itself: 30m, 2h after its start, or at a time. Default: never.")
    ] = None,
    repeat: Annotated[
        str | None,
        typer.Option(
            help='Planned again and again, in the place of --from and --until: "Sun 22:00-23:00 Europe/Istanbul".'
        ),
    ] = None,
    change: Annotated[
        bool,
        typer.Option(
            "--change", help="Change the reason of an existing hold and, with --until, its end. --from selects a plan."
        ),
    ] = False,
    by: options.By = None,
    json: options.Json = False,
) -> None:
    """Hold messages back without failing them. Those being sent are finished.

    What is planned is maintenance, and so is what has a reason that begins with this word. The alerts of that provider
    or template are muted meanwhile, and no others.
    """
    from outbox_mail.operations.holds import pause_resume
    from outbox_mail.operations.holds.recurrence import length

    typed, scope = scope, _of_events(scope)
    outbox = channel()
    begins_at = coming("from", starts)
    if change and repeat is not None:
        raise UsageError(
            "--repeat", "a schedule cannot be changed", "Cancel the plan with resume, then create a new one"
        )
    plan_starts_at = _require_time(begins_at) if change else None
    with database() as connection:
        if change:
            begins_at = plan_starts_at or pause_resume.start(connection, scope, value, outbox)
        ends_at = coming("until", until, after=begins_at)
        if change:
            hold = pause_resume.change(
                connection,
                scope,
                value,
                by=who(by),
                reason=reason,
                until=ends_at,
                starts_at=plan_starts_at,
                outbox=outbox,
            )
        else:
            hold = pause_resume.pause(
                connection,
                scope,
                value,
                by=who(by),
                reason=reason,
                starts=begins_at,
                until=ends_at,
                repeat=repeat,
                outbox=outbox,
            )
        # Afterwards: whoever pauses in an outage must not wait for a look at the table.
        doubted = doubt_name(connection, scope, value)
    if json:
        print_json(hold)
        return
    what = safe(pause_resume.target(scope, value, outbox))
    back = f" If that is a slip: {command(outbox, 'resume')} {typed} {shlex.quote(safe(value))}" if doubted else ""
    other_day = _next_day(until, hold) or _open_now(starts, until, hold)
    doubts = f"{_zone(starts, until)}{other_day}{length(hold.repeats, hold.until)}"
    console().print(f"{what} is paused {_times(hold)}.{doubts}{back}", soft_wrap=True)


def _require_time(starts: datetime | timedelta | None) -> datetime | None:
    """Reject a duration, which cannot identify an existing plan."""
    if isinstance(starts, timedelta):
        raise UsageError("--from", "must be the start time of a plan", "Copy the time from outbox-mail status")
    return starts


def _times(hold: Hold) -> str:
    begins = f"from {when(hold.starts_at)} UTC " if hold.starts_at else ""
    ends = f"until {when(hold.until)} UTC" if hold.until else "until it is resumed"
    lasts = f" ({ago((hold.until - hold.starts_at).total_seconds())})" if hold.starts_at and hold.until else ""
    return begins + ends + lasts + (f", and again each {hold.repeats}" if hold.repeats else "")


def _zone(*typed: str | None) -> str:
    """Which zone a bare ``22:00`` was taken for."""
    return f" The times you gave are {local_zone()}, this machine's." if any(map(is_bare_clock, typed)) else ""


def _next_day(until: str | None, hold: Hold) -> str:
    """That a time of day was taken for tomorrow's, where somebody may have meant an hour and typed the wrong one."""
    if not is_bare_clock(until) or hold.until is None:
        return ""
    begins_at = hold.starts_at or hold.created_at
    is_next = begins_at.astimezone().date() != hold.until.astimezone().date()
    return f" {until} is that of the next day." if is_next and hold.until - begins_at > _LONG else ""


def _open_now(starts: str | None, until: str | None, hold: Hold) -> str:
    """That the times are tomorrow's, where somebody may have meant a window that has begun already."""
    if not is_bare_clock(starts) or not is_bare_clock(until) or hold.until is None:
        return ""
    is_open = hold.until - timedelta(days=1) > hold.created_at
    return " It would be open now, but begins tomorrow. To pause at once, leave out --from." if is_open else ""


def _of_events(scope: Scope) -> Scope:
    """A destination is what the channel of events has for a provider."""
    if scope != Scope.DESTINATION:
        return scope
    from outbox_mail.events.outbox import EVENTS

    CHANNEL.set(EVENTS)
    return Scope.PROVIDER


def resume(
    scope: ScopeArgument,
    value: Value = "",
    *,
    starts: Annotated[
        str | None, typer.Option("--from", help="Cancel only the planned maintenance that is to begin at this time.")
    ] = None,
    kind: Annotated[HoldKind | None, typer.Option(help="Lift only this kind of hold. Default: every kind.")] = None,
    by: options.By = None,
    reason: options.Why = None,
    json: options.Json = False,
) -> None:
    """Lift a hold and free the messages that it parked. If nothing is held, cancel what is planned."""
    from outbox_mail.operations.holds import pause_resume

    scope = _of_events(scope)
    starts_at, outbox = _require_time(coming("from", starts)), channel()
    with database() as connection:
        lifted = pause_resume.lift(
            connection, scope, value, by=who(by), reason=reason, starts_at=starts_at, kind=kind, outbox=outbox
        )
    planned = {"cancelled": lifted.cancelled} if lifted.cancelled else {}
    if json:
        print_json({"scope": scope, "value": value, "freed": lifted.freed, **planned})
        return
    what = safe(pause_resume.target(scope, value, channel()))
    if planned:
        times = ", ".join(map(when, lifted.cancelled))
        state = "is still held" if lifted.still_held else "was not held"
        console().print(f"{what} {state}. Planned maintenance is cancelled: {times} UTC.", soft_wrap=True)
        return
    state = "is still held by another hold" if lifted.still_held else f"goes on; {messages(lifted.freed)} freed"
    console().print(f"{what} {state}.", soft_wrap=True)
