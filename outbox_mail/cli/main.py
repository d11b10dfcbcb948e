"""The entry point: runs the command, and turns errors into one line on standard error and an exit code."""

from __future__ import annotations

import errno
import os
import sys
from collections.abc import Sequence
from copy import copy
from typing import Any, Final

from outbox_mail.cli import stdio
from outbox_mail.cli.output import safe
from outbox_mail.errors import (
    RUN_MIGRATE,
    ConfigurationError,
    DeliveryError,
    OutboxMailError,
    UsageError,
    is_not_migrated,
)

OK: Final = 0
NOT_AS_IT_SHOULD_BE: Final = 1
USAGE: Final = 2
TRACEBACK_VARIABLE: Final = "OUTBOX_MAIL_TRACEBACK"
_FULL: Final = {errno.ENOSPC, errno.EDQUOT, errno.EFBIG}


def run() -> None:
    """The command ``outbox-mail``. Exits with 0 when all is well, 1 when something is not as it should be, 2 when the
    arguments or settings can't be used.
    """
    refusal = stdio.output_refuses()
    stdio.open_closed()
    stdio.escape_foreign_letters()
    try:
        from outbox_mail.cli.app import app
        from outbox_mail.cli.commands.services import PROGRAMS
    except ModuleNotFoundError as error:
        sys.exit(_said(f"{error.name} is not installed. Install outbox-mail[service]", USAGE))
    # Told before anything is changed of which the outcome could not be shown. Services have nothing to show.
    if refusal and not PROGRAMS.intersection(sys.argv[1:2]):
        sys.exit(_said(f"standard output can't be written: {refusal}", NOT_AS_IT_SHOULD_BE))
    try:
        try:
            _only(sys.argv[1:], app)()
        finally:
            sys.stdout.flush()
    except BrokenPipeError:
        stdio.drop_output()
        sys.exit(NOT_AS_IT_SHOULD_BE)
    except Exception as error:
        if os.environ.get(TRACEBACK_VARIABLE):
            raise
        sys.exit(_explain(error))


def _only(typed: Sequence[str], app: Any) -> Any:
    """``app`` with what was typed: Typer makes each command that it knows, which takes longer than most of them do."""
    if not typed:
        return app
    name, *others = typed
    commands = [info for info in app.registered_commands if name == (info.name or info.callback.__name__)]
    groups = [copy(info) for info in app.registered_groups if name == info.typer_instance.info.name]
    for group in groups:
        group.typer_instance = _only(others, group.typer_instance)
    # All are needed for help, and to say which one a mistyped name resembles.
    if commands or groups:
        app = copy(app)
        app.registered_commands, app.registered_groups = commands, groups
    return app


def _explain(error: Exception) -> int:
    if isinstance(error, UsageError | ConfigurationError):
        return _said(str(error), USAGE)
    if isinstance(error, OutboxMailError):
        return _said(error.without_requeue if isinstance(error, DeliveryError) else str(error), NOT_AS_IT_SHOULD_BE)
    first = str(error).strip().partition("\n")[0]
    if (driver := sys.modules.get("psycopg")) is not None and isinstance(error, driver.Error):
        said = f"{first}. {RUN_MIGRATE}" if is_not_migrated(error) else f"database: {first}"
        if isinstance(error, driver.errors.InsufficientPrivilege):
            said += f". {_other_login(sys.argv[1:])}, or run again what outbox-mail migrate --roles prints"
        return _said(said, NOT_AS_IT_SHOULD_BE)
    if isinstance(error, ModuleNotFoundError):
        return _said(f"{error.name} is not installed. Install outbox-mail[service]", USAGE)
    if isinstance(error, OSError) and error.errno in _FULL:
        stdio.drop_output()
        return _said(f"can't write: {error.strerror}", NOT_AS_IT_SHOULD_BE)
    return _said(
        f"unexpected {type(error).__name__}: {first}. Set {TRACEBACK_VARIABLE}=1 to see where, and report it",
        NOT_AS_IT_SHOULD_BE,
    )


def _other_login(typed: list[str]) -> str:
    command = next((word for word in typed if not word.startswith("-")), "")
    if command == "migrate":
        return "Use the login of the tables' owner"
    from outbox_mail.operations.schema.grants import roles_for

    return f"Use a login of the role {roles_for(command)}"


def _said(message: str, code: int) -> int:
    sys.stderr.write(f"outbox-mail: {safe(message)}\n")
    return code
