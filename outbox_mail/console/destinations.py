"""Providers of mail, and destinations of events with the dead letters that keep later events waiting."""

from __future__ import annotations

from typing import Final

from starlette.responses import Response
from starlette.routing import Route

from outbox_mail.console.pages import Console, Question
from outbox_mail.errors import UsageError
from outbox_mail.events.outbox import EVENTS
from outbox_mail.operations.auth.console_roles import Role
from outbox_mail.operations.filters import Filter, message_id
from outbox_mail.operations.messages.actions import DISMISSED_CODES, REQUEUE, SKIP, act
from outbox_mail.operations.messages.queries import list_messages
from outbox_mail.outbox.status import Status

_ACTIONS: Final = {action.name: action for action in (REQUEUE, SKIP)}
_PAGE: Final = 50


def routes(console: Console) -> list[Route]:
    """Its pages."""
    return [
        console.route("/providers", _providers),
        console.route("/destinations/{name}", _refused, needs=Role.SUPPORT),
        console.route("/destinations/{name}", _act, needs=Role.SUPPORT, methods=["POST"], form_on=_refused),
    ]


def _providers(question: Question) -> Response:
    return question.page("providers.html", state=question.console.read())


def _refused(question: Question) -> Response:
    name = question.path["name"]
    wanted = Filter(status=Status.FAILED, provider=name, outbox=EVENTS)
    with question.console.database.connection() as connection:
        page = list_messages(connection, wanted, limit=_PAGE, after=question.query.get("after"))
    return question.page("destination.html", name=name, page=page, dismissed_codes=DISMISSED_CODES)


def _act(question: Question) -> Response:
    form = question.form
    action = _ACTIONS.get(form.get("action", ""))
    if action is None:
        raise UsageError("action", "there is none of this name", f"Give one of {', '.join(_ACTIONS)}")
    id_ = message_id(form.get("id", ""))
    # The page lists dead letters only. Skipping by id alone would cancel an event that has since been requeued.
    wanted = Filter(status=Status.FAILED, outbox=EVENTS) if action is SKIP else None
    with question.console.database.connection() as connection:
        act(
            connection,
            action,
            id_,
            by=question.asked.user.name,
            reason=form.get("reason", ""),
            outbox=EVENTS,
            wanted=wanted,
        )
    return question.go_to(question.url, f"The event is {action.done}.")
