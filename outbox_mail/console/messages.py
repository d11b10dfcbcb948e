"""Finding messages, and one message: its story, its mail as it was sent, and what can be done to it."""

from __future__ import annotations

from typing import Final

from markupsafe import escape
from starlette.responses import HTMLResponse, Response
from starlette.routing import Route

from outbox_mail.console.holds import doubts
from outbox_mail.console.pages import Console, Question
from outbox_mail.console.search_filters import FIELDS, PERIODS, filter_of, in_words, kept, typed
from outbox_mail.errors import NotFoundError, UsageError
from outbox_mail.mail.outbox import MAIL
from outbox_mail.mail.search.terms import is_address
from outbox_mail.operations.auth.console_roles import Role
from outbox_mail.operations.filters import addresses_in, message_id
from outbox_mail.operations.messages.actions import CANCEL, DISCARD, DISCARDED, REQUEUE, Action, act
from outbox_mail.operations.messages.queries import list_messages, show
from outbox_mail.operations.messages.timeline import as_sent, story
from outbox_mail.operations.suggestions import names_in
from outbox_mail.outbox.status import Status

ACTIONS: Final = {action.name: action for action in (REQUEUE, CANCEL, DISCARD)}
_PAGE: Final = 50
# Whatever a template holds: no script, no link that leads away, nothing from outside.
_MAIL_POLICY: Final = (
    "sandbox; default-src 'none'; img-src data:; style-src 'unsafe-inline'; font-src data:; frame-ancestors 'self'"
)


def routes(console: Console) -> list[Route]:
    """Its pages."""
    return [
        console.route("/messages", _found, needs=Role.SUPPORT, form_on=_found),
        console.route("/messages", _search, needs=Role.SUPPORT, methods=["POST"]),
        console.route("/messages/{id}", _message, needs=Role.SUPPORT),
        console.route("/messages/{id}", _act, needs=Role.SUPPORT, methods=["POST"], form_on=_message),
        console.route("/shown/{name}", _shown),
    ]


def action_of(name: str) -> Action:
    """Raises ``UsageError`` for one that there is not."""
    if name not in ACTIONS:
        raise UsageError("action", "there is none of this name", f"Give one of {', '.join(ACTIONS)}")
    return ACTIONS[name]


def body_of(question: Question, html: str | None, text: str | None) -> str:
    """Under which path a frame finds the body of a mail."""
    page = html if html is not None else f'<meta charset="utf-8"><pre style="white-space:pre-wrap">{escape(text)}</pre>'
    return f"{question.top}shown/{question.console.shown.keep(page)}"


def _search(question: Question) -> Response:
    return question.go_to("/messages", **kept(question, question.form))


def _found(question: Question) -> Response:
    fields = typed(question)
    wanted = filter_of(fields)
    with question.console.database.connection() as connection:
        page = list_messages(connection, wanted, limit=_PAGE, after=question.query.get("after"))
        named = () if page.messages else names_in(wanted)
        doubted = doubts(question, connection, MAIL, named) if named else ""
    query = {
        name: value
        for name, value in question.query.items()
        if fields.get(name) == value or (name == "search" and value)
    }
    listed = {row["status"] for row in page.messages}
    return question.page(
        "messages.html",
        bulk_actions=[action for action in (REQUEUE, CANCEL) if action.status in listed],
        fields=dict.fromkeys(FIELDS, "") | fields | question.refused.form,
        words=in_words(fields),
        query=query,
        page=page,
        doubts=doubted,
        # A part of an address finds messages, and is not enough to act on all of them.
        may_act=all(map(is_address, addresses_in(fields.get("to", "")))),
        periods={name: period[0] for name, period in PERIODS.items()},
        statuses=list(Status),
    )


def _message(question: Question) -> Response:
    id_ = message_id(question.path["id"])
    with question.console.database.connection() as connection:
        row = show(connection, id_)
        steps = story(connection, id_).events
        mail = as_sent(connection, id_, question.console.settings)
    can = [
        action
        for action in ACTIONS.values()
        if action.status == row["status"]
        and "archived_at" not in row
        and not (action is DISCARD and row["error_code"] == DISCARDED)
    ]
    frame = body_of(question, mail.html, mail.text) if mail.subject is not None else None
    return question.page("message.html", row=row, steps=steps, mail=mail, frame=frame, actions=can)


def _act(question: Question) -> Response:
    id_, action = message_id(question.path["id"]), action_of(question.form.get("action", ""))
    with question.console.database.connection() as connection:
        act(connection, action, id_, by=question.asked.user.name, reason=question.form.get("reason", ""))
    return question.go_to(f"/messages/{id_}", f"The message is {action.done}.")


def _shown(question: Question) -> Response:
    page = question.console.shown.find(question.path["name"])
    if page is None:
        raise NotFoundError("This was shown too long ago. Load its page again")
    return HTMLResponse(page, headers={"Content-Security-Policy": _MAIL_POLICY})
