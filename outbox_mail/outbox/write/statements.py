"""Runs what one call of a producer takes: some statements, where a later one may depend on the answer to a former one.

Never commits, and never opens a connection.
"""

from __future__ import annotations

from collections.abc import Generator
from typing import Any
from uuid import UUID

from outbox_mail.errors import RUN_MIGRATE, is_not_migrated
from outbox_mail.outbox.write.drivers import Copy, Rows, Statement, run_async, runner
from outbox_mail.outbox.write.redact import hide_values

Statements = Generator[Statement | Copy, Rows, list[UUID]]
"""Yields a statement, is sent its rows, and returns the ids: the same for every kind of handle."""


def run_statements(handle: Any, statements: Statements) -> list[UUID]:
    """Run them in the transaction of ``handle``, and return what they return.

    Raises ``InvalidRequestError`` for a ``handle`` of no supported kind. The driver's errors pass through.
    """
    run = runner(handle)
    try:
        statement = next(statements)
        while True:
            statement = statements.send(run(statement))
    except StopIteration as finished:
        ids: list[UUID] = finished.value
        return ids
    except Exception as error:
        _explain(error)
        raise


async def run_statements_async(handle: Any, statements: Statements) -> list[UUID]:
    """``run_statements`` on an asynchronous handle."""
    try:
        statement = next(statements)
        while True:
            statement = statements.send(await run_async(handle, statement))
    except StopIteration as finished:
        ids: list[UUID] = finished.value
        return ids
    except Exception as error:
        _explain(error)
        raise


def _explain(error: Exception) -> None:
    """The driver's error is the producer's to catch, so it stays what it is, and shows no values."""
    if is_not_migrated(error):
        error.add_note(f"{RUN_MIGRATE}, on the database that this was written to")
    hide_values(error)
