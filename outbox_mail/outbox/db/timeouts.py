"""A bound on what a question may cost the database that also carries the mail."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Final

import psycopg
from psycopg import Connection

from outbox_mail.errors import OutboxMailError

BY_INDEX: Final = {"enable_seqscan": "off", "jit": "off"}
"""Planner settings by which no statement reads a whole table for a few rows, however old the statistics are.

Before PostgreSQL 18 they make a scan that can't be avoided, as of a table with five rows, seem very expensive. JIT
would then spend seconds on compiling what runs in a millisecond.
"""


def set_for_transaction(connection: Connection[Any], parameters: Mapping[str, str]) -> None:
    """Set server parameters until the transaction ends, which works behind a transaction pooler, too."""
    connection.execute(
        "SELECT set_config(p.name, p.value, true) FROM unnest(%s::text[], %s::text[]) p(name, value)",
        [list(parameters), list(parameters.values())],
    )


@contextmanager
def bounded(connection: Connection[Any], seconds: float, *, advice: str) -> Iterator[None]:
    """One read-only transaction whose statements read indexes and are each cancelled after ``seconds``.

    Raises ``OutboxMailError`` with ``advice`` when one was.
    """
    try:
        with connection.transaction():
            connection.execute("SET TRANSACTION READ ONLY")
            set_for_transaction(connection, {"statement_timeout": str(max(1, int(seconds * 1000))), **BY_INDEX})
            yield
    except psycopg.errors.QueryCanceled:
        raise OutboxMailError(f"database: no answer within {seconds:g} s. {advice}") from None
