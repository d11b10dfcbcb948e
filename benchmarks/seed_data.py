"""Generate millions of rows inside PostgreSQL to imitate a long-running system."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Any, Final

import psycopg

from outbox_mail.mail.tables import email_messages

_TABLE: Final = email_messages.name
_COMMON: Final = {
    "id": "uuidv7(at - now())",
    '"to"': "ARRAY['customer' || n || '@example.com']",
    "template": "'ORDER'",
    "parameters": "jsonb_build_object('order_number', 'A-' || n, 'customer', 'Ayşe Yılmaz', 'total', '647.40')",
    "created_at": "at",
}


@dataclass(frozen=True)
class Rows:
    """A series of rows numbered from ``first``. ``columns`` are SQL expressions of ``n`` and ``at``."""

    count: int
    at: str
    """The creation time, as an SQL expression of ``n``."""
    columns: dict[str, str]
    first: int = 1


SENT: Final = {
    "status": "'SENT'",
    "claims": "1",
    "provider": "'smtp'",
    "provider_message_id": "'SINK' || n",
    **dict.fromkeys(("due_at", "published_at", "sent_at"), "at"),
}
"""Column values for emails that were sent immediately."""


def add(connection: psycopg.Connection[Any], rows: Rows) -> None:
    """Insert the rows in one statement, in order of ``n``."""
    columns = _COMMON | rows.columns
    connection.execute(
        f"""INSERT INTO {_TABLE} ({", ".join(columns)})
            SELECT {", ".join(columns.values())}
            FROM (SELECT n, {rows.at} AS at FROM generate_series(%s::int, %s::int) n) numbered""".encode(),
        [rows.first, rows.first + rows.count - 1],
    )


def fill(url: str, *many: Rows) -> None:
    """Insert the rows on two connections, rebuild the partial indexes and vacuum.

    Vacuuming here keeps autovacuum from starting during a measurement.
    """
    halves = [half for rows in many for half in _halves(rows)]

    def insert(half: Rows) -> None:
        with psycopg.connect(url) as connection:
            add(connection, half)

    with psycopg.connect(url, autocommit=True) as connection:
        with build_indexes_afterwards(connection, _TABLE, "due", "held", "sent"), ThreadPoolExecutor(2) as pool:
            list(pool.map(insert, halves))
        connection.execute(f"VACUUM (ANALYZE) {_TABLE}".encode())
        connection.execute("CHECKPOINT")


def _halves(rows: Rows) -> Iterator[Rows]:
    half = rows.count // 2
    yield replace(rows, count=half)
    yield replace(rows, count=rows.count - half, first=rows.first + half)


@contextmanager
def build_indexes_afterwards(connection: psycopg.Connection[Any], table: str, *suffixes: str) -> Iterator[None]:
    """Drop the named indexes for the duration of the block, or by default all that are not unique."""
    found = connection.execute(
        """SELECT indexname, indexdef FROM pg_indexes WHERE tablename = %(table)s
            AND CASE WHEN %(names)s::text[] = '{}' THEN indexdef !~ '^CREATE UNIQUE'
                ELSE indexname = ANY (%(names)s) END""",
        {"table": table, "names": [f"{table}_{suffix}" for suffix in suffixes]},
    ).fetchall()
    for name, _ in found:
        connection.execute(f"DROP INDEX {name}".encode())
    yield
    connection.execute("SET maintenance_work_mem = '512MB'")
    for _, definition in found:
        connection.execute(definition.encode())
