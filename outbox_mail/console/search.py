"""The search box in the header, and the entity page."""

from functools import partial
from typing import Final
from urllib.parse import urlencode

from starlette.responses import Response
from starlette.routing import Route

from outbox_mail.console.messages import build_subject_renderer
from outbox_mail.console.pages import Console, PageRequest
from outbox_mail.console.search_filters import encode_search
from outbox_mail.operations.auth.console_roles import Role
from outbox_mail.operations.filters import parse_message_id
from outbox_mail.operations.messages.entities import read_entity_timeline
from outbox_mail.operations.messages.lookup import SearchMatch, find_matches
from outbox_mail.operations.messages.subjects import SubjectRenderer

_PATHS: Final = {"email": "/messages", "event": "/events", "entity": "/entities"}


def build_routes(console: Console) -> list[Route]:
    """Return the routes for searching and for entity pages.

    An entity's own id may be personal data, so its URL contains the id of one of its emails or events instead.
    """
    return [
        console.build_route("/search", _show_help, needs=Role.SUPPORT),
        console.build_route("/search", _submit_search, needs=Role.SUPPORT, methods=["POST"]),
        console.build_route(
            "/entities/{id}", partial(_show_entity, build_subject_renderer(console)), needs=Role.SUPPORT
        ),
    ]


def _show_help(request: PageRequest) -> Response:
    return request.render_page("search.html", term="", matches=[])


def _submit_search(request: PageRequest) -> Response:
    """Redirect to the only match, or list the matches."""
    term = request.form.get("q", "").strip()
    with request.console.database.connection() as connection:
        matches = [(match, _build_path(request, match)) for match in find_matches(connection, term)]
    if len(matches) == 1:
        return request.redirect(matches[0][1])
    return request.render_page("search.html", term=term, matches=matches)


def _build_path(request: PageRequest, match: SearchMatch) -> str:
    if match.kind == "account":
        return f"/accounts/{match.label}"
    if match.kind == "recipient":
        return f"/messages?{urlencode(encode_search(request, {'to': match.label}))}"
    if match.kind == "subject":
        return f"/messages?{urlencode(encode_search(request, {'subject': match.label}))}"
    return f"{_PATHS[match.kind]}/{match.id}"


def _show_entity(subjects: SubjectRenderer, request: PageRequest) -> Response:
    id_ = parse_message_id(request.path["id"])
    with request.console.database.connection() as connection:
        timeline = read_entity_timeline(connection, id_)
    emails = [entry["id"] for entry in timeline.entries if entry["kind"] == "email"]
    return request.render_page("entity.html", timeline=timeline, subjects=subjects.render(emails))
