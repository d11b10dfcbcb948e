"""Runs a sequence of statements in which each may depend on earlier results.

This module never commits or opens a connection.
"""

from collections.abc import Generator
from typing import Any
from uuid import UUID

from outbox_mail.errors import find_migration_advice
from outbox_mail.outbox.write.drivers import CopyStatement, Rows, Statement, make_statement_runner, run_statement_async

Statements = Generator[Statement | CopyStatement, Rows, list[UUID]]
"""A driver-independent generator that yields statements, receives their rows, and returns message ids."""


def run_statements[Result](handle: Any, statements: Generator[Statement | CopyStatement, Rows, Result]) -> Result:
    """Run the statements on a connection or session, in its current transaction, and return their result.

    Raises ``InvalidRequestError`` if the connection type is unsupported.
    """
    run = make_statement_runner(handle)
    try:
        statement = next(statements)
        while True:
            statement = statements.send(run(statement))
    except StopIteration as finished:
        result: Result = finished.value
        return result
    except Exception as error:
        _annotate_and_redact_error(error)
        raise


async def run_statements_async[Result](
    handle: Any, statements: Generator[Statement | CopyStatement, Rows, Result]
) -> Result:
    """Run the statements on an asynchronous connection or session, and return their result."""
    try:
        statement = next(statements)
        while True:
            statement = statements.send(await run_statement_async(handle, statement))
    except StopIteration as finished:
        result: Result = finished.value
        return result
    except Exception as error:
        _annotate_and_redact_error(error)
        raise


def _annotate_and_redact_error(error: Exception) -> None:
    """Remove message data from a database error, and add a note if a migration or a privilege is missing.

    The exception and its chained causes are modified in place, so that callers can still catch the original type.
    SQLAlchemy includes the parameters in its error messages by default, and PostgreSQL quotes row data after the
    first line. The exception's ``orig`` attribute, SQLSTATE and first line are preserved.
    """
    if advice := find_migration_advice(error):
        error.add_note(advice)
    current: Any = error
    while current is not None:
        if hasattr(current, "hide_parameters"):
            current.hide_parameters, current.params = True, None
        # Django exposes the driver's error only as ``__cause__``.
        if any(
            _is_server_error(candidate) for candidate in (current, getattr(current, "orig", None), current.__cause__)
        ):
            current.args = tuple(text.partition("\n")[0] if isinstance(text, str) else text for text in current.args)
        if isinstance(getattr(current, "detail", None), str):
            current.detail = None  # asyncpg adds it to the text
        # SQLAlchemy's ``orig`` is also its ``__cause__``.
        current = current.__cause__


def _is_server_error(error: object) -> bool:
    """Return whether the error is a server response rather than a connection failure."""
    return bool(getattr(error, "sqlstate", None) or getattr(error, "pgcode", None))
