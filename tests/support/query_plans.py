"""Records query plans, and fails a test that scans a whole table."""

from collections.abc import Iterator
from typing import Any

import psycopg
import pytest
from psycopg import Cursor

from outbox_mail.events.outbox import EVENTS
from outbox_mail.mail.outbox import MAIL

Connection = psycopg.Connection[Any]
TABLES = (MAIL.table, EVENTS.table, "email_search")


class PlanRecorder:
    """Records each query and the scans in its plan."""

    def __init__(self) -> None:
        self.queries: list[str] = []
        self.scans: list[tuple[str, str, str]] = []


@pytest.fixture
def plan_recorder(populated_db: Connection, monkeypatch: pytest.MonkeyPatch) -> Iterator[PlanRecorder]:
    """Record the plan of every reading statement before it runs."""
    seen = PlanRecorder()
    execute = Cursor.execute

    def explaining(self: Cursor[Any], query: Any, params: Any = None, **options: Any) -> Any:
        if str(query).lstrip().startswith(("SELECT", "UPDATE", "WITH")) and any(
            table in str(query) for table in TABLES
        ):
            seen.queries.append(str(query))
            with self.connection.cursor(row_factory=psycopg.rows.tuple_row) as cursor:
                (plan,) = execute(cursor, f"EXPLAIN (FORMAT JSON) {query}".encode(), params).fetchall()
            seen.scans += scans(plan[0][0]["Plan"])
        return execute(self, query, params, **options)

    monkeypatch.setattr(Cursor, "execute", explaining)
    yield seen
    assert seen.queries, "no query was recorded"
    read_whole = [scan for scan in seen.scans if scan[1] in TABLES and scan[0] == "Seq Scan"]
    assert not read_whole, read_whole


def scans(plan: dict[str, Any]) -> Iterator[tuple[str, str, str]]:
    if "Relation Name" in plan or "Index Name" in plan:
        yield plan["Node Type"], plan.get("Relation Name", ""), plan.get("Index Name", "")
    for child in plan.get("Plans", ()):
        yield from scans(child)


def count_rows_read(connection: Connection) -> int:
    """Return the number of emails that the current transaction has read."""
    query = "SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_xact_user_tables WHERE relname = 'email_messages'"
    return connection.execute(query).fetchone()[0]
