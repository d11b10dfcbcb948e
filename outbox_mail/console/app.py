"""The console over HTTP: its pages, in one application."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import psycopg
from starlette.applications import Starlette
from starlette.middleware import Middleware
from starlette.middleware.base import BaseHTTPMiddleware
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from outbox_mail.console import charts, destinations, failures, holds, messages, personal_data, templates
from outbox_mail.console.audit_log import journal
from outbox_mail.console.auth import Access, Guard
from outbox_mail.console.errors import problem_of
from outbox_mail.console.overview import Reader, State
from outbox_mail.console.pages import FOLDER, Console, Question
from outbox_mail.errors import OutboxMailError
from outbox_mail.operations import formatting
from outbox_mail.outbox.db.pool import Database
from outbox_mail.settings import Settings

_FILES: Final = {"/style.css": "text/css", "/page.js": "text/javascript", "/icon.svg": "image/svg+xml"}


def application(settings: Settings, database: Database, access: Access) -> Starlette:
    """All pages; ``/`` and ``/status.json`` tell the same, and have status 503 while the database does not answer."""
    read = Reader(settings)
    console = Console(settings, read, database)

    def as_json(_request: Request) -> Response:
        state, problem = _ask(read)
        told = state.as_json() if state else {"error": problem}
        return Response(formatting.one_line_json(told), 503 if problem else 200, media_type="application/json")

    return Starlette(
        routes=[
            console.route("/", _overview),
            *messages.routes(console),
            *personal_data.routes(console),
            *failures.routes(console),
            *holds.routes(console),
            *destinations.routes(console),
            *charts.routes(console),
            *templates.routes(console),
            console.route("/journal", journal),
            Route("/status.json", as_json),
            *(Route(path, _file(path, kind)) for path, kind in _FILES.items()),
        ],
        middleware=[Middleware(BaseHTTPMiddleware, dispatch=Guard(access))],
    )


def _overview(question: Question) -> Response:
    state, problem = _ask(question.console.read)
    return question.page("overview.html", 503 if problem else 200, state=state, problem=problem)


def _ask(read: Reader) -> tuple[State | None, str]:
    try:
        return read(), ""
    except (OutboxMailError, psycopg.Error) as error:
        return None, problem_of(error)


def _file(path: str, kind: str) -> Callable[[Request], Response]:
    content = (FOLDER / path[1:]).read_bytes()

    def file(_request: Request) -> Response:
        return Response(content, media_type=kind)

    return file
