"""Writes a producer's rows: one by a small INSERT, many by COPY, and by one INSERT what the server must look up first.

Never commits, and never opens a connection. The doorbell rings along.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final
from uuid import UUID

from outbox_mail.errors import OutboxMailError
from outbox_mail.outbox.write.bulk_copy import copy_data, copy_sql
from outbox_mail.outbox.write.drivers import Copy, Statement, can_copy
from outbox_mail.outbox.write.idempotency import require_distinct_keys, require_same
from outbox_mail.outbox.write.insert import RING_SQL, earlier_sql, insert_sql, one_sql, rows_json
from outbox_mail.outbox.write.statements import Statements, run_statements, run_statements_async
from outbox_mail.outbox.write.table_spec import Row, WrittenTable
from outbox_mail.outbox.write.text_encoding import json_text

COPY_ROWS: Final = 200
"""From so many rows on, COPY is quicker than an INSERT."""

_ASKING: Final = frozenset({"send_at", "ordering_key", "idempotency_key"})
"""With these the server must compare something with its clock, take a lock, or look for another row first."""

_ROUNDS: Final = 3
"""How often a row is asked for whose idempotency key was given up by another between two statements."""


def write_rows(handle: Any, table: WrittenTable, rows: Sequence[Row]) -> list[UUID]:
    """Write the rows in the transaction of ``handle``; returns for each the id of the message that stands for it.

    That is its own, unless an earlier message has its idempotency key: then nothing is written for it.

    Raises ``InvalidRequestError`` for a ``handle`` of no supported kind, and ``IdempotencyKeyError`` if a key belongs
    to another request. The driver's errors pass through.
    """
    return run_statements(handle, _statements(table, rows, copies=len(rows) >= COPY_ROWS and can_copy(handle)))


async def write_rows_async(handle: Any, table: WrittenTable, rows: Sequence[Row]) -> list[UUID]:
    """``write_rows`` on an asynchronous handle."""
    statements = _statements(table, rows, copies=len(rows) >= COPY_ROWS and can_copy(handle))
    return await run_statements_async(handle, statements)


def _statements(table: WrittenTable, rows: Sequence[Row], *, copies: bool) -> Statements:
    if not rows:
        return []
    if any(not _ASKING.isdisjoint(row) for row in rows):
        return (yield from _looked_up(table, rows))
    if len(rows) == 1:
        yield Statement(one_sql(table, tuple(rows[0])), rows[0], answers=False)
    elif copies:
        columns = tuple(sorted(set().union(*rows)))
        yield Copy(copy_sql(table, columns), copy_data(table, rows, columns))
        yield Statement(RING_SQL, {})
    else:
        yield Statement(insert_sql(table, keyed=False, ordered=False), {"rows": rows_json(table.json, rows)})
    return [UUID(row["id"]) for row in rows]


def _looked_up(table: WrittenTable, rows: Sequence[Row]) -> Statements:
    keyed = any("idempotency_key" in row for row in rows)
    sql = insert_sql(table, keyed=keyed, ordered=any("ordering_key" in row for row in rows))
    if not keyed:
        yield Statement(sql, {"rows": rows_json(table.json, rows)})
        return [UUID(row["id"]) for row in rows]
    require_distinct_keys(table, rows)
    ids: dict[int, UUID] = {}
    for _ in range(_ROUNDS):
        missing = [place for place in range(len(rows)) if place not in ids]
        written = yield Statement(sql, {"rows": rows_json(table.json, [rows[place] for place in missing])})
        for n, id_, _rings, earlier in written:
            if id_:
                ids[missing[n]] = UUID(id_)
                require_same(table, rows, missing[n], UUID(id_), earlier)
        if len(ids) < len(rows):
            # Committed by somebody else while the INSERT ran: only a new statement can see it.
            keys = {
                place: rows[place]["idempotency_key"]
                for place in missing
                if place not in ids and "idempotency_key" in rows[place]
            }
            found = yield Statement(earlier_sql(table), {"keys": json_text(list(keys.values()))})
            by_key = {key: (UUID(id_), earlier) for key, id_, earlier in found}
            for place, key in keys.items():
                if key in by_key:
                    ids[place], earlier = by_key[key]
                    require_same(table, rows, place, ids[place], earlier)
        if len(ids) == len(rows):
            return [ids[place] for place in range(len(rows))]
    key = next(
        row["idempotency_key"] for place, row in enumerate(rows) if place not in ids and "idempotency_key" in row
    )
    raise OutboxMailError(
        f"idempotency_key: {key!r} was taken and given up by others again and again. Roll back and try again."
    )
