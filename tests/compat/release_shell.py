"""Calls functions and commands of whichever version of the package is on the import path.

Each input line is a JSON list of a function name, positional arguments and keyword arguments. Each output line is the
result. One process serves all calls, which is ten times faster than a process per command.
"""

import io
import json
import os
import sys
from contextlib import redirect_stdout
from contextvars import copy_context
from datetime import datetime
from importlib.util import find_spec
from pkgutil import resolve_name
from typing import Any

import psycopg

import outbox_mail
from outbox_mail.cli import main


def run_command(*arguments: str) -> dict[str, Any]:
    sys.argv = ["outbox-mail", *arguments]
    output, code = io.TextIOWrapper(io.BytesIO(), "utf-8", write_through=True), 0
    with redirect_stdout(output):
        try:
            # Commands keep the selected channel in a context variable.
            copy_context().run(main.run)
        except SystemExit as end:
            code = end.code or 0
    return {"code": code, "output": output.buffer.getvalue().decode()}


def wrap_account(options: dict[str, Any]) -> dict[str, Any]:
    """Turn ``{"id": …}`` into an ``Account``. A string stays a plain id."""
    if isinstance(options.get("account"), dict):
        return options | {"account": outbox_mail.Account(options["account"]["id"])}
    return options


def read_refusal(name: str, *arguments: Any, **options: Any) -> str | None:
    """Return the database's error for a call of one of these functions."""
    try:
        globals()[name](*arguments, **options)
    except psycopg.Error as error:
        return str(error)
    return None


def enqueue(*, send_at: str | None = None, attachment: dict[str, str] | None = None, **message: Any) -> Any:
    if send_at:
        message["send_at"] = datetime.fromisoformat(send_at)
    if attachment is not None:
        message["attachments"] = [outbox_mail.Attachment.from_bytes(b"Mug,2", filename="a.csv", **attachment)]
    with psycopg.connect(os.environ["OUTBOX_MAIL_DATABASE_URL"]) as connection:
        return outbox_mail.enqueue(connection, **wrap_account(message))


def cancel(role: str, **selector: Any) -> Any:
    with psycopg.connect(os.environ["OUTBOX_MAIL_DATABASE_URL"], options=f"-crole={role}") as connection:
        return outbox_mail.cancel(connection, **wrap_account(selector)).cancelled


def emit(type_: str, id_: str, entity_type: str = "order", **options: Any) -> Any:
    with psycopg.connect(os.environ["OUTBOX_MAIL_DATABASE_URL"]) as connection:
        return outbox_mail.emit(connection, type_, {"note": "Ayşe"}, entity=(entity_type, id_), **wrap_account(options))


def report_feedback(report: str) -> dict[str, Any]:
    sys.stdin = io.TextIOWrapper(io.BytesIO(report.encode()))
    return run_command("feedback", "report", "--json")


def run_retention() -> None:
    from tasks.upkeep import retain

    with redirect_stdout(sys.stderr):
        retain()


def call(function: str, *arguments: Any, **options: Any) -> Any:
    return resolve_name(function)(*arguments, **options)


def locate(*modules: str) -> list[str]:
    return [find_spec(module).origin for module in modules]


if __name__ == "__main__":
    for line in sys.stdin:
        name, arguments, options = json.loads(line)
        print(json.dumps(globals()[name](*arguments, **options), default=str), flush=True)
