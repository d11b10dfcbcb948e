"""Refuses an idempotency key that comes back with another request: whoever that one is for would get nothing."""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from typing import Any, Final
from uuid import UUID

from outbox_mail.errors import IdempotencyKeyError
from outbox_mail.outbox.write.table_spec import Identity, Row, WrittenTable

HAS_NONE: Final = re.compile("None(?![a-z])")
"""What an f-string makes of an id that the database has not given yet."""


def identity_sql(table: WrittenTable, row: str) -> str:
    """The identity of ``row``, as the text that ``require_same`` takes; NULL if the table has none."""
    if table.identity is None:
        return "NULL"
    return f"""json_build_array({", ".join([f'{row}."{column}"' for column in table.identity.columns])})::text"""


def require_distinct_keys(table: WrittenTable, rows: Sequence[Row]) -> None:
    """Raises ``IdempotencyKeyError`` if two rows of one call have one key and ask for different things."""
    if table.identity is None or len(rows) == 1:
        return
    first: dict[str, int] = {}
    for place, row in enumerate(rows):
        key = row.get("idempotency_key")
        if key is not None and (earlier := first.setdefault(key, place)) != place:
            _require_covered(table, table.identity, rows, place, _identity(table, table.identity, rows[earlier]), None)


def require_same(table: WrittenTable, rows: Sequence[Row], place: int, id_: UUID, earlier: str | None) -> None:
    """Raises ``IdempotencyKeyError`` if that row asks for something else than ``earlier``, which has its key."""
    if table.identity is not None and earlier is not None:
        _require_covered(table, table.identity, rows, place, json.loads(earlier), id_)


def _require_covered(
    table: WrittenTable, identity: Identity, rows: Sequence[Row], place: int, earlier: Sequence[Any], id_: UUID | None
) -> None:
    asked = _identity(table, identity, rows[place])
    difference = identity.difference(earlier, asked)
    if difference is None:
        return
    raise IdempotencyKeyError(
        "idempotency_key" if len(rows) == 1 else f"{identity.listed}[{place}].idempotency_key",
        f"{id_ or 'an earlier one of this call'} has it, with another {difference}: {identity.words(earlier)}. "
        f"This is {identity.words(asked)}",
        "The key has 'None' in it: flush the session first, so that the database gives the id"
        if HAS_NONE.search(rows[place]["idempotency_key"])
        else "Use another key for another request",
        id_,
    )


def _identity(table: WrittenTable, identity: Identity, row: Row) -> list[Any]:
    texts = [(row.get(column, table.defaults.get(column, "")), table.types[column]) for column in identity.columns]
    # What ``array_text`` writes is JSON but for its braces.
    return [json.loads(f"[{text[1:-1]}]") if kind == "text[]" else text for text, kind in texts]
