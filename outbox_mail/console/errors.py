"""Convert exceptions to HTTP statuses and user-facing messages, and render the errors that precede any page."""

from collections.abc import Mapping
from pathlib import Path
from typing import Final

import psycopg
from jinja2 import Template
from starlette.requests import Request
from starlette.responses import HTMLResponse

from outbox_mail.errors import (
    RUN_MIGRATE,
    DatabaseUnavailableError,
    NotFoundError,
    OutboxMailError,
    RefusedError,
    UsageError,
    is_missing_migration_error,
)
from outbox_mail.outbox.db.read_only import DO_NOT_RESTART, READ_ONLY, is_read_only_error, is_read_only_host_error

_BARE_PAGE: Final = Template(
    Path(__file__).with_name("pages").joinpath("bare_problem.html").read_text(), autoescape=True, trim_blocks=True
)
_CONTROLS: Final = {
    "to": "address",
    "from": "start",
    "until": "end",
    "repeat": "schedule",
    "since": "period",
    "by": "operator",
    "--entity": "entity",
    "--owns": "selection",
}
"""The console's words for the arguments that the command line names differently."""


def build_root_link(path: str) -> str:
    """Return the relative link from a page to the console's root, which works under any URL prefix."""
    return "../" * (path.count("/") - 1) or "./"


def render_bare_error(
    request: Request, problem: str, status: int, headers: Mapping[str, str] | None = None, *, is_signed_in: bool = True
) -> HTMLResponse:
    """Render an error page that needs neither a user nor the database."""
    html = _BARE_PAGE.render(problem=problem, top=build_root_link(request.scope["path"]), is_signed_in=is_signed_in)
    return HTMLResponse(html, status, headers)


def get_http_status(error: Exception) -> int:
    """Return the HTTP status for an exception."""
    for kind, status in ((UsageError, 400), (NotFoundError, 404), (DatabaseUnavailableError, 503), (RefusedError, 409)):
        if isinstance(error, kind):
            return status
    return 503


def describe_error(error: Exception) -> str:
    """Return the error message to show in the console. Database errors are reworded to hide host and user names."""
    if is_read_only_error(error):
        return _describe_read_only_error(error)
    if isinstance(error, DatabaseUnavailableError | psycopg.OperationalError) and not is_missing_migration_error(error):
        return "The database is not responding. Run outbox-mail doctor for details"
    if isinstance(error, psycopg.Error):
        return _describe_rejected_query(error)
    if isinstance(error, UsageError):
        return f"{_CONTROLS.get(error.field, error.field)}: {error.problem}. {error.console_advice}"
    if isinstance(error, OutboxMailError) and error.console_message:
        return error.console_message
    return str(error)


def _describe_rejected_query(error: psycopg.Error) -> str:
    if is_missing_migration_error(error):
        return RUN_MIGRATE
    if isinstance(error, psycopg.errors.InsufficientPrivilege):
        return "The console's database role lacks a privilege. Reapply the SQL from outbox-mail migrate --roles"
    return f"The database rejected the query ({error.sqlstate}). The overview shows any known problem"


def _describe_read_only_error(error: Exception) -> str:
    if is_read_only_host_error(error):
        return f"{READ_ONLY.capitalize()}. {DO_NOT_RESTART}"
    # The cause may be the console's own role.
    return f"{READ_ONLY.capitalize()} for the console, so the change was rejected. Try again when it accepts writes"
