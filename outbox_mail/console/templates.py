"""Templates: what there is, how it looks, and which version is sent."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from psycopg import Connection
from starlette.responses import Response
from starlette.routing import Route

from outbox_mail.console.messages import body_of
from outbox_mail.console.pages import Console, Question
from outbox_mail.errors import NotFoundError, TemplateError, UsageError
from outbox_mail.mail.templates import Templates
from outbox_mail.mail.templates.snapshots import read, used_versions
from outbox_mail.mail.templates.sources import DATABASE, AnyPath, open_places
from outbox_mail.operations.auth.console_roles import Role
from outbox_mail.operations.filters import message_id
from outbox_mail.operations.messages.sent_content import as_kept
from outbox_mail.operations.preview import standalone_html, wanted_sample
from outbox_mail.operations.templates.versions import activate, history, list_active, with_version


def routes(console: Console) -> list[Route]:
    """Its pages."""
    return [
        console.route("/templates", _list),
        console.route("/templates/{name:path}", _template),
        console.route("/templates/{name:path}", _activate, needs=Role.OPERATOR, methods=["POST"], form_on=_template),
    ]


def _list(question: Question) -> Response:
    with question.console.database.connection() as connection:
        stored = {version.name: version for version in list_active(connection)}
    return question.page("templates.html", names=question.console.templates.names(), stored=stored)


def _template(question: Question) -> Response:
    """How it looks: as it is sent, or in another version."""
    name, console, version = question.path["name"], question.console, question.query.get("version", "")
    shown = console.templates
    with console.database.connection() as connection:
        try:
            versions = history(connection, name)
        except NotFoundError:
            versions = []
        if version:
            shown = _in_version(question, connection, name, version)
        used = [] if versions else used_versions(connection, name)
    sample, locale = question.query.get("sample") or None, question.query.get("locale") or None
    samples, locales, content, problem = [], [], None, ""
    try:
        samples, locales = list(shown.manifest(name).samples), list(shown.locales(name))
        content = wanted_sample(shown, name, sample, locale=locale).rendered(shown)
    except TemplateError as error:
        problem = error.without_requeue
    return question.page(
        "template.html",
        name=name,
        versions=versions,
        used=used,
        version=version,
        samples=samples,
        locales=locales,
        chosen={"sample": sample or "", "locale": locale or ""},
        content=content,
        frame=body_of(question, standalone_html(content), content.text) if content else None,
        problem=problem,
    )


def _in_version(question: Question, connection: Connection[Any], name: str, version: str) -> Templates:
    """By its number in the database, or by the id of what mails were made of."""
    if version.isdecimal():
        return with_version(
            connection,
            name,
            _number(version),
            default_locale=question.console.settings.default_locale,
            others=_folders(question),
        )
    kept = read(connection, message_id(version))
    if kept is None or kept.template != name:
        raise NotFoundError(f"No mail of {name} was sent with this version, or retention has removed it")
    return as_kept(kept)


def _activate(question: Question) -> Response:
    name, form = question.path["name"], question.form
    version = _number(form.get("version", ""))
    with question.console.database.connection() as connection:
        done = activate(
            connection,
            name,
            version,
            by=question.asked.user.name,
            reason=form.get("reason", ""),
            others=_folders(question),
        )
    said = "is sent from now on" if done.changed else "was active already"
    return question.go_to(question.url, f"Version {version} of {name} {said}.")


def _number(text: str) -> int:
    if not (text.isdecimal() and len(text) < 10):
        raise UsageError("version", "it is no number of one", "Choose one of the list")
    return int(text)


def _folders(question: Question) -> Sequence[AnyPath]:
    """The places beside the database: layouts may come from there."""
    folders = [place for place in question.console.settings.templates if place != DATABASE]
    return open_places(folders) if folders else ()
