"""Limits the cost of read queries, so that they do not slow down delivery."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Final

import psycopg
from psycopg import Connection

from outbox_mail.errors import OutboxMailError

INDEX_SCAN_SETTINGS: Final = {"enable_seqscan": "off", "jit": "off"}
"""Planner settings that avoid full table scans, even with stale statistics.

JIT is disabled as well. Before PostgreSQL 18, ``enable_seqscan = off`` inflates the estimated cost of any query that
cannot use an index. JIT would then spend seconds compiling a query that runs in a millisecond.
"""


def set_transaction_parameters(connection: Connection[Any], parameters: Mapping[str, str]) -> None:
    """Set server parameters for the current transaction. This also works behind a transaction pooler."""
    connection.execute(
        "SELECT set_config(p.name, p.value, true) FROM unnest(%s::text[], %s::text[]) p(name, value)",
        [list(parameters), list(parameters.values())],
    )


@contextmanager
def begin_read_only_transaction(connection: Connection[Any], seconds: float, *, advice: str) -> Iterator[None]:
    """Open a read-only transaction that prefers index scans and has a statement timeout of ``seconds``.

    If a statement times out, raises ``OutboxMailError`` with the ``advice`` text appended to the message.
    """
    try:
        with connection.transaction():
            connection.execute("SET TRANSACTION READ ONLY")
            set_transaction_parameters(
                connection, {"statement_timeout": str(max(1, int(seconds * 1000))), **INDEX_SCAN_SETTINGS}
            )
            yield
    except psycopg.errors.QueryCanceled:
        raise OutboxMailError(f"database: the query timed out after {seconds:g} s. {advice}") from None
