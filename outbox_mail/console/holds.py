"""What waits on purpose: pausing, planning maintenance, resuming."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import datetime
from itertools import chain
from typing import Any, Final

from psycopg import Connection
from starlette.responses import Response
from starlette.routing import Route

from outbox_mail.config.maintenance_windows import zone_of
from outbox_mail.console.overview import without_answers
from outbox_mail.console.pages import Console, Question
from outbox_mail.constants import PLANNER
from outbox_mail.errors import ConfigurationError, NotFoundError, UsageError
from outbox_mail.events.outbox import EVENTS
from outbox_mail.mail.outbox import MAIL
from outbox_mail.operations.auth.console_roles import Role
from outbox_mail.operations.formatting import SHOWN_IN, dated
from outbox_mail.operations.holds import pause_resume
from outbox_mail.operations.holds.recurrence import length
from outbox_mail.operations.holds.scope import Scope
from outbox_mail.operations.suggestions import doubt
from outbox_mail.outbox.records import Outbox

SCOPES: Final = {
    Scope.ALL: "all mail",
    Scope.TEMPLATE: "one template",
    Scope.PROVIDER: "one provider",
    Scope.TAG: "one tag",
    Scope.ORDERING_KEY: "one ordering key",
    Scope.DESTINATION: "one destination of events",
}


def routes(console: Console) -> list[Route]:
    """Its pages."""
    return [
        console.route("/holds", _list),
        console.route("/holds", _pause, needs=Role.OPERATOR, methods=["POST"], form_on=_list),
        console.route("/holds/change", _change, needs=Role.OPERATOR, methods=["POST"], form_on=_list),
        console.route("/holds/resume", _resume, needs=Role.OPERATOR, methods=["POST"], form_on=_list),
    ]


def _list(question: Question) -> Response:
    console, may_name = question.console, question.asked.user.role.may(Role.SUPPORT)
    with console.database.connection() as connection:
        found = [
            (outbox, _as_typed(outbox, hold if may_name else pause_resume.unnamed(hold, outbox)), _identify(hold))
            for outbox in (MAIL, EVENTS)
            for hold in without_answers(pause_resume.list_holds(connection, outbox))
        ]
    chosen = {name: question.query.get(name, "") for name in ("scope", "value")}
    return question.page(
        "holds.html",
        holds=found,
        planner=PLANNER,
        scopes=SCOPES,
        names=sorted(chain(*names(question).values())),
        chosen=chosen,
    )


def _identify(hold: pause_resume.Hold) -> str:
    """Return a form value that changes when the hold starts, ends or is replaced."""
    return f"{hold.kind}/{hold.created_at}/{hold.starts_at}/{hold.active}"


def _as_typed(outbox: Outbox, hold: pause_resume.Hold) -> pause_resume.Hold:
    """What ``_target`` does, backwards."""
    of_destination = outbox is EVENTS and hold.scope == Scope.PROVIDER
    return replace(hold, scope=Scope.DESTINATION) if of_destination else hold


def doubts(question: Question, connection: Connection[Any], outbox: Outbox, named: Iterable[tuple[str, str]]) -> str:
    """Sentences about each scope and value of which nothing is known here, and what may be meant."""
    known = names(question)
    if outbox is EVENTS:
        known[Scope.PROVIDER] = known[Scope.DESTINATION]
    told = [doubt(connection, outbox, scope, value, known.get(scope, ())) for scope, value in named]
    return " ".join(f"{one[0].upper()}{one[1:]}" for one in told if one)


def names(question: Question) -> dict[str, Sequence[str]]:
    """Those that the settings lead to, by what they name."""
    state = question.console.read()
    found: dict[str, Sequence[str]] = {
        Scope.PROVIDER: [one.name for one in state.providers],
        Scope.DESTINATION: [one.destination for one in state.overview.destinations],
    }
    # Without the folders of templates their names can still be typed.
    with suppress(ConfigurationError):
        found[Scope.TEMPLATE] = question.console.templates.names()
    return found


def _pause(question: Question) -> Response:
    form = question.form
    scope, outbox = _target(form.get("scope", ""))
    value, zone, repeat = (form.get(name, "").strip() for name in ("value", "zone", "repeat"))
    with question.console.database.connection() as connection:
        made = pause_resume.pause(
            connection,
            scope,
            value,
            by=question.asked.user.name,
            reason=form.get("reason", ""),
            starts=_moment("from", form.get("from", ""), zone),
            until=_moment("until", form.get("until", ""), zone),
            repeat=f"{repeat} {zone}".strip() if repeat else None,
            outbox=outbox,
        )
        doubted = doubts(question, connection, outbox, [(scope, made.value)])
    begins = f"waits from {dated(made.starts_at)}" if made.starts_at else "waits"
    ends = f" until {dated(made.until)}" if made.until else " until somebody resumes it"
    again = f", and again {made.repeats}" if made.repeats else ""
    said = f"{_said(scope, made.value, outbox)} {begins}{ends}{again}.{length(made.repeats, made.until)} {doubted}"
    return question.go_to("/holds", said.strip())


def _change(question: Question) -> Response:
    """Another reason or another end. What waits goes on waiting."""
    form = question.form
    scope, outbox = _target(form.get("scope", ""))
    if form.get("repeat", "").strip():
        raise UsageError("repeat", "a schedule cannot be changed", "Cancel the plan, then create a new one")
    with question.console.database.connection() as connection:
        made = pause_resume.change(
            connection,
            scope,
            form.get("value", "").strip(),
            by=question.asked.user.name,
            reason=form.get("reason", ""),
            until=_moment("until", form.get("until", ""), form.get("zone", "")),
            starts_at=_moment("from", form.get("from", ""), form.get("zone", "")),
            outbox=outbox,
        )
    ends = f"until {dated(made.until)}" if made.until else "until somebody resumes it"
    return question.go_to("/holds", f"{_said(scope, made.value, outbox)} waits {ends}: {made.reason}.")


def _resume(question: Question) -> Response:
    form = question.form
    scope, value = form.get("scope", ""), form.get("value", "")
    scope, outbox = (scope, EVENTS) if scope == EVENTS.kind else _target(scope)
    if form.get("channel") == EVENTS.name:
        outbox = EVENTS
    with question.console.database.connection() as connection:
        only = next(
            (hold for hold in pause_resume.list_holds(connection, outbox) if _identify(hold) == form.get("hold")), None
        )
        if "hold" in form and only is None:
            raise NotFoundError("This hold has changed since the page was loaded. Check the list and try again")
        lifted = pause_resume.lift(
            connection,
            scope,
            value,
            by=question.asked.user.name,
            reason=form.get("reason", ""),
            only=only,
            outbox=outbox,
        )
    if lifted.cancelled:
        times = ", ".join(map(dated, lifted.cancelled))
        told = f"{'is still held' if lifted.still_held else 'was not held'}. Planned maintenance is cancelled: {times}."
    elif lifted.still_held:
        told = "is still held by another hold."
    else:
        told = f"goes on; {lifted.freed:,} messages were freed."
    return question.go_to("/holds", f"{_said(scope, value, outbox)} {told}")


def _said(scope: str, value: str, outbox: Outbox) -> str:
    target = pause_resume.target(scope, value, outbox)
    return target[0].upper() + target[1:]


def _target(scope: str) -> tuple[Scope, Outbox]:
    if scope not in SCOPES:
        raise UsageError("what", "there is no such thing to pause", f"Give one of {', '.join(SCOPES)}")
    # A destination is what the channel of events has for a provider.
    return (Scope.PROVIDER, EVENTS) if scope == Scope.DESTINATION else (Scope(scope), MAIL)


def _moment(name: str, typed: str, zone: str) -> datetime | None:
    """What a browser's field for a time sends, in the zone of whoever typed it."""
    if not typed:
        return None
    try:
        return datetime.fromisoformat(typed).replace(tzinfo=zone_of(zone) if zone else SHOWN_IN.get())
    except ValueError as error:
        raise UsageError(name, str(error), "Write 2026-07-01T22:00, and a zone such as Europe/Istanbul") from None
