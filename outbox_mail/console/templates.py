"""Pages for listing, previewing and activating templates."""

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from psycopg import Connection
from starlette.responses import PlainTextResponse, Response
from starlette.routing import Route

from outbox_mail.console.email_frame import store_email_body
from outbox_mail.console.pages import Console, Notice, PageRequest
from outbox_mail.console.template_watcher import TemplateWatcher
from outbox_mail.errors import ConfigurationError, NotFoundError, TemplateError, UsageError
from outbox_mail.mail import development_frame
from outbox_mail.mail.compose.content import RenderedContent
from outbox_mail.mail.templates import Templates
from outbox_mail.mail.templates.sent_templates import build_templates_from_snapshot
from outbox_mail.mail.templates.storage.snapshots import list_recently_used_versions, load_snapshot
from outbox_mail.mail.templates.storage.sources import DATABASE, AnyPath, open_template_sources
from outbox_mail.operations.auth.console_roles import Role
from outbox_mail.operations.filters import parse_message_id
from outbox_mail.operations.preview import (
    MissingSampleError,
    build_sample_preview,
    build_standalone_html,
    list_image_warnings,
    suggest_sample,
)
from outbox_mail.operations.templates.versions import (
    activate_template_version,
    explain_unused_versions,
    list_active_versions,
    list_template_versions,
    load_template_version,
)

_VIEWS: Final = {"desktop": "Desktop", "phone": "Phone", "text": "Text"}


def start_template_watcher(console: Console) -> None:
    """Make the template pages follow changes to the template folders. Only ``outbox-mail dev`` does this."""
    folders = []
    # The template pages and the watcher both report a missing folder.
    with suppress(ConfigurationError):
        folders = [source for source in _open_file_sources(console) if isinstance(source, Path)]
    console.template_watcher = TemplateWatcher(folders, console.open_templates)
    console.template_watcher.start()


def build_routes(console: Console) -> list[Route]:
    """Return the routes for the template pages."""
    return [
        console.build_route("/templates", _list_templates),
        console.build_route("/template-revision", _show_revision),
        console.build_route("/templates/{name:path}", _show_template),
        console.build_route(
            "/templates/{name:path}", _activate_version, needs=Role.OPERATOR, methods=["POST"], form_view=_show_template
        ),
    ]


def _show_revision(request: PageRequest) -> Response:
    revision = _get_revision(request.console)
    if revision is None:
        raise NotFoundError("Template files are watched only under outbox-mail dev")
    return PlainTextResponse(revision)


def _get_revision(console: Console) -> str | None:
    """Return the revision of the template files, or None unless the console runs under ``dev``."""
    if console.template_watcher is None:
        return None
    return console.template_watcher.revision


def _get_templates(console: Console) -> Templates:
    if console.template_watcher is None:
        return console.templates
    # The shared library keeps the previous version for a while after a change, which would hide an error.
    return console.open_templates()


def _list_templates(request: PageRequest) -> Response:
    revision = _get_revision(request.console)
    names = _get_templates(request.console).list_names()
    with request.console.database.connection() as connection:
        stored = {version.name: version for version in list_active_versions(connection)}
    for name in _explain_unused_versions(request.console, list(stored)):
        del stored[name]
    return request.render_page("templates.html", names=names, stored=stored, revision=revision)


def _show_template(request: PageRequest) -> Response:
    """Render a preview of the active or requested version of a template."""
    name, console, version = request.path["name"], request.console, request.query.get("version", "")
    view = request.query.get("view") or "desktop"
    if view not in _VIEWS:
        raise UsageError("view", "is not a known view", f"Choose one of {', '.join(_VIEWS)}")
    # Read the revision first, so that the page reloads if a file is saved while it renders.
    revision = _get_revision(console)
    templates = _get_templates(console)
    with console.database.connection() as connection:
        try:
            versions = list_template_versions(connection, name)
        except NotFoundError:
            versions = []
        if version:
            templates = _load_template_version(request, connection, name, version)
        used = [] if versions else list_recently_used_versions(connection, name)
    sample, locale = request.query.get("sample") or None, request.query.get("locale") or None
    samples, locales, content, problem = [], [], None, ""
    suggested_sample = ""
    try:
        samples, locales = list(templates.get_manifest(name).samples), list(templates.list_locales(name))
        content = build_sample_preview(templates, name, sample, locale=locale).render(templates)
    except MissingSampleError:
        try:
            suggested_sample = suggest_sample(templates, name, locale)
        except TemplateError as error:
            problem = error.message_without_requeue_hint
    except TemplateError as error:
        problem = error.message_without_requeue_hint
    except UsageError as error:
        if revision is None:
            raise
        # The author has renamed the chosen sample. An error page would not reload after the next save.
        problem = str(error)
    return request.render_page(
        "template.html",
        name=name,
        versions=versions,
        is_unused=bool(versions and _explain_unused_versions(console, [name])),
        used=used,
        version=version,
        samples=samples,
        locales=locales,
        chosen={"sample": sample or "", "locale": locale or ""},
        content=content,
        list_image_warnings=list_image_warnings,
        view=view,
        views=_VIEWS,
        query={key: request.query[key] for key in ("version", "sample", "locale") if request.query.get(key)},
        frame=_store_preview(request, content, view) if content else None,
        sandbox="" if revision is None else development_frame.SANDBOX,
        revision=revision,
        problem=problem,
        suggested_sample=suggested_sample,
    )


def _store_preview(request: PageRequest, content: RenderedContent, view: str) -> str:
    if view == "text":
        return store_email_body(request, None, content.text or "This email has no text part.")
    return store_email_body(request, build_standalone_html(content), content.text)


def _load_template_version(request: PageRequest, connection: Connection[Any], name: str, version: str) -> Templates:
    """Load a template by version number, or by the id of the snapshot that was saved when an email was sent."""
    if version.isdecimal():
        return load_template_version(
            connection,
            name,
            _parse_version(version),
            default_locale=request.console.settings.default_locale,
            hook=request.console.settings.template_hook,
            others=_open_file_sources(request.console),
        )
    snapshot = load_snapshot(connection, parse_message_id(version))
    if snapshot is None or snapshot.template != name:
        raise NotFoundError(
            f"No email was sent with this version of the template {name}, "
            "or the version was deleted after its retention period"
        )
    return build_templates_from_snapshot(snapshot, request.console.settings.template_hook)


def _activate_version(request: PageRequest) -> Response:
    name, form = request.path["name"], request.form
    version = _parse_version(form.get("version", ""))
    with request.console.database.connection() as connection:
        done = activate_template_version(
            connection,
            name,
            version,
            by=request.auth.user.name,
            reason=form.get("reason", ""),
            hook=request.console.settings.template_hook,
            others=_open_file_sources(request.console),
        )
    cause = _explain_unused_versions(request.console, [name]).get(name)
    if cause:
        warning = Notice(f"Version {version} of {name} is stored, but not in use: {cause}.", is_warning=True)
        return request.redirect(request.url, warning)
    outcome = "is now active" if done.changed else "was already active"
    return request.redirect(request.url, f"Version {version} of {name} {outcome}.")


def _explain_unused_versions(console: Console, names: Sequence[str]) -> dict[str, str]:
    """Return, by name, why a stored template is not used. The result is empty if no source is configured."""
    if "templates" not in console.settings.model_fields_set:
        return {}
    return explain_unused_versions(names, console.settings.templates)


def _parse_version(text: str) -> int:
    if not (text.isdecimal() and len(text) < 10):
        raise UsageError("version", "must be a version number", "Choose a version from the list")
    return int(text)


def _open_file_sources(console: Console) -> Sequence[AnyPath]:
    """Open the file-based template sources. Templates stored in the database may use layouts from these sources."""
    folders = [location for location in console.settings.template_sources if location != DATABASE]
    return open_template_sources(folders) if folders else ()
