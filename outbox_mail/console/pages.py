"""How every page is made: who may open it, its frame, and what it says when its question can't be answered."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, tzinfo
from functools import cached_property
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlencode
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

import psycopg
from jinja2 import Environment, FileSystemLoader, StrictUndefined
from markupsafe import Markup
from starlette.requests import Request
from starlette.responses import HTMLResponse, RedirectResponse, Response
from starlette.routing import Route

from outbox_mail.console.auth import Asked
from outbox_mail.console.bulk_jobs import Runs, Selection
from outbox_mail.console.errors import problem_of, status_of
from outbox_mail.console.overview import Mode, Reader
from outbox_mail.console.token_store import Kept
from outbox_mail.errors import OutboxMailError
from outbox_mail.mail.templates import Templates
from outbox_mail.mail.templates.database_source import DatabaseShelf
from outbox_mail.mail.templates.sources import open_places
from outbox_mail.operations import formatting
from outbox_mail.operations.auth.console_roles import Role
from outbox_mail.outbox.db.pool import Database
from outbox_mail.settings import Settings
from outbox_mail.telemetry.escape import safe

REFRESH_SECONDS: Final = 15
_MODE_SECONDS: Final = 60.0
_UNAVAILABLE: Final = 503
_MOST_SHOWN: Final = 100
_MOST_COUNTED: Final = 30
FOLDER: Final = Path(__file__).with_name("pages")


@dataclass(frozen=True, slots=True)
class Link:
    """A page of the navigation."""

    path: str
    title: str
    needs: Role = Role.VIEWER


NAVIGATION: Final = (
    Link("/", "Overview"),
    Link("/messages", "Messages", Role.SUPPORT),
    Link("/failures", "Failures"),
    Link("/holds", "Pauses"),
    Link("/providers", "Providers"),
    Link("/charts", "Charts"),
    Link("/templates", "Templates"),
    Link("/journal", "Journal"),
)


@dataclass(slots=True)
class Refused:
    """A form that was not done. Its page is shown again, with the reason and with what was typed."""

    path: str = ""
    form: dict[str, str] = field(default_factory=dict)
    status: int = 200
    problem: str = ""
    """Empty: none was refused."""
    said: bool = False
    """Whether the form itself tells the problem. It may have gone from its page meanwhile."""

    def typed_into(self, paths: Sequence[str], hidden: Mapping[str, str]) -> Mapping[str, str]:
        """What was typed into the form that is sent to one of ``paths`` with these ``hidden`` fields.

        Nothing, if another one was refused. What is missing is an empty text.
        """
        if self.path not in paths or not hidden.items() <= self.form.items():
            return defaultdict(str)
        self.said = bool(self.form)
        return defaultdict(str, self.form)


class Question:
    """A request, and all that answering it needs."""

    def __init__(self, console: Console, request: Request) -> None:
        self.console = console
        self.asked: Asked = request.state.asked
        self.query: Mapping[str, str] = request.query_params
        self.path: Mapping[str, Any] = request.path_params
        self.url = request.url.path
        self.top = "../" * (self.url.count("/") - 1) or "./"
        """From this page to the overview. All links begin so: the console may stand below a path of another site."""
        self.refused = Refused()

    @property
    def form(self) -> Mapping[str, str]:
        """What was typed."""
        return self.asked.form

    def refuse(self, status: int, problem: str) -> None:
        """The page that is shown next has the form that led here."""
        typed = self.form
        if not typed:
            # It was a search, which would fail again.
            typed = self.console.searches.find(self.query.get("search", "")) or self.query
            self.query = {}
        self.refused = Refused(self.url, dict(typed), status, problem)

    def page(self, template: str, status: int = 200, **values: Any) -> Response:
        """An HTML page; ``values`` are its template's."""
        return self.console.render(self, template, status, **values)

    def go_to(self, path: str, told: str = "", **query: str) -> Response:
        """Open another page, which says first what was done. ``path`` begins with ``/``, as in ``route``."""
        if told:
            query["told"] = self.console.told.keep(told)
        place = self.top + path[1:]
        return RedirectResponse(f"{place}?{urlencode(query)}" if query else place, 303)


Answer = Callable[[Question], Response]


class Console:
    """What all pages share."""

    def __init__(self, settings: Settings, read: Reader, database: Database) -> None:
        self.settings, self.read, self.database = settings, read, database
        self.told: Kept[str] = Kept()
        self.searches: Kept[Mapping[str, str]] = Kept()
        self.shown: Kept[str] = Kept(most=_MOST_SHOWN)
        """Bodies of mails, for the frames of pages."""
        self.counted: Kept[Selection] = Kept(most=_MOST_COUNTED)
        """The messages of a dry run, for acting on these alone."""
        self.runs = Runs(settings.database_url.get_secret_value())
        self._pages = Environment(
            loader=FileSystemLoader(FOLDER),
            autoescape=True,
            undefined=StrictUndefined,
            # Escaping keeps rows from being markup; this keeps them from turning or hiding the text around them.
            finalize=lambda value: value if isinstance(value, Markup) else safe(value),
            trim_blocks=True,
            lstrip_blocks=True,
        )
        told = (
            formatting.ago,
            formatting.when,
            formatting.dated,
            formatting.number,
            formatting.pending,
            formatting.counted,
            formatting.subject,
            listed,
            merged,
        )
        self._pages.filters |= {word.__name__: word for word in told}

    @cached_property
    def templates(self) -> Templates:
        """Those of the settings. Raises ``ConfigurationError`` when a folder is not there."""
        places = open_places(self.settings.templates, DatabaseShelf(self.database.connection))
        return Templates(places, default_locale=self.settings.default_locale)

    def route(
        self,
        path: str,
        answer: Answer,
        *,
        needs: Role = Role.VIEWER,
        methods: Sequence[str] = ("GET",),
        form_on: Answer | None = None,
    ) -> Route:
        """``path``, for those whose role is enough. A plain function runs in a thread: the driver waits.

        ``form_on`` answers with the page that has the form. It is shown again where the form, or a search, is refused.
        """

        def ask(request: Request) -> Response:
            question = Question(self, request)
            formatting.SHOWN_IN.set(_zone(request.cookies.get("zone", "")))
            if not question.asked.user.role.may(needs):
                problem = f"Your role is {question.asked.user.role}; this needs {needs}."
                return question.page("problem.html", 403, problem=problem, again={})
            try:
                return answer(question)
            except (OutboxMailError, psycopg.Error) as error:
                status, problem = status_of(error), problem_of(error)
            is_away = status == _UNAVAILABLE
            if form_on is not None and not is_away:
                with suppress(OutboxMailError, psycopg.Error):
                    question.refuse(status, problem)
                    return form_on(question)
                question.refused = Refused()
            return question.page("problem.html", status, problem=problem, again=question.form if is_away else {})

        return Route(path, ask, methods=list(methods))

    def render(self, question: Question, template: str, status: int, **values: Any) -> Response:
        """An HTML page with the frame of all."""
        user = question.asked.user
        html = self._pages.get_template(template).render(
            user=user,
            csrf=question.asked.csrf,
            navigation=[link for link in NAVIGATION if user.role.may(link.needs)],
            here=question.url,
            top=question.top,
            told=None if question.refused.problem else self.told.find(question.query.get("told", "")),
            refused=question.refused,
            mode=self._mode(),
            under_way=self.runs.under_way() if user.role.may(Role.OPERATOR) else {},
            may_support=user.role.may(Role.SUPPORT),
            may_operate=user.role.may(Role.OPERATOR),
            refresh_seconds=REFRESH_SECONDS,
            zone=formatting.SHOWN_IN.get(),
            **values,
        )
        return HTMLResponse(html, question.refused.status if question.refused.problem else status)

    def _mode(self) -> Mode | None:
        """Whether real people get this mail, which every page says. None: the database does not answer."""
        try:
            return self.read(_MODE_SECONDS).mode
        except (OutboxMailError, psycopg.Error):
            return None


def _zone(name: str) -> tzinfo:
    """That of the browser, by what ``page.js`` left in a cookie; UTC for a browser without scripts."""
    try:
        return ZoneInfo(name) if name else UTC
    except (ValueError, OSError, ZoneInfoNotFoundError):
        return UTC


def listed(value: object) -> str:
    """Several values for people."""
    if isinstance(value, Mapping):
        return ", ".join(f"{name} {listed(one)}" for name, one in value.items())
    return ", ".join(map(listed, value)) if isinstance(value, list | tuple) else str(value)


def merged(query: Mapping[str, str], **more: str) -> dict[str, str]:
    """A link's query with something added."""
    return {**query, **more}
