"""Rejects a request that reuses another request's idempotency key, instead of silently dropping it."""

import json
from collections.abc import Sequence
from typing import Any
from uuid import UUID

from outbox_mail.errors import IdempotencyKeyError
from outbox_mail.outbox.write.schedule import TOLERANCE_HOURS, WAITING_SCHEDULE_SQL, Schedule, build_schedule, is_moved
from outbox_mail.outbox.write.table_spec import RequestIdentity, Row, TableSpec
from outbox_mail.outbox.write.text_encoding import decode_array

Conflicts = dict[int, IdempotencyKeyError]
"""The errors of the rows that were skipped because their key belongs to a different request, by row index."""


def build_request_identity_sql(table: TableSpec, row: str) -> str:
    """Return a SQL expression for the columns that are compared when two requests have the same idempotency key.

    ``row`` is the alias of the query's only table. The expression yields a JSON array as text, which ends with the
    account and the schedule, or NULL if the table defines no such columns.
    """
    if table.identity is None:
        return "NULL"
    columns = ", ".join(f'{row}."{column}"' for column in table.identity.columns)
    schedule = WAITING_SCHEDULE_SQL if "send_at" in table.types else "NULL"
    return f"json_build_array({columns}, {row}.account, {schedule})::text"


def require_distinct_keys(table: TableSpec, rows: Sequence[Row]) -> None:
    """Raise ``IdempotencyKeyError`` if two different requests in ``rows`` have the same idempotency key."""
    if table.identity is None or len(rows) == 1:
        return
    first: dict[str, int] = {}
    for index, row in enumerate(rows):
        key = row.get("idempotency_key")
        if key is None:
            continue
        earlier = first.setdefault(key, index)
        if earlier != index:
            require_same_request(table, rows, index, None, encode_request_identity(table, rows[earlier]))


def encode_request_identity(table: TableSpec, row: Row) -> str | None:
    """Return what ``build_request_identity_sql()`` would yield for the row."""
    if table.identity is None:
        return None
    return json.dumps([*_extract_compared_values(table, table.identity, row), row.get("account"), build_schedule(row)])


def require_same_request(
    table: TableSpec,
    rows: Sequence[Row],
    index: int,
    id_: UUID | None,
    earlier_json: str | None,
    conflicts: Conflicts | None = None,
) -> None:
    """Raise ``IdempotencyKeyError`` if ``rows[index]`` reuses the key of a different request, stored as ``id_``.

    If ``conflicts`` is given, the error is added to it instead.
    """
    identity = table.identity
    if identity is None or earlier_json is None:
        return
    *earlier, earlier_account, waiting = json.loads(earlier_json)
    row = rows[index]
    requested = _extract_compared_values(table, identity, row)
    if earlier_account != row.get("account"):
        # The key of a message in the old form lacks its account.
        difference = "account"
        advice = "Give this request another key"
    elif column := identity.difference(earlier, requested):
        difference = column
        advice = (
            "If this repeats that request with changed data, such as a new address, catch this error and skip it. "
            "If it is a separate request, give it its own key"
        )
    elif waiting and is_moved(Schedule(*waiting), build_schedule(row)):
        difference = "send_at"
        advice = (
            f"That email still waits, and the times are over {TOLERANCE_HOURS} hours apart. To move it, cancel it "
            "with free_sent_keys=True, and enqueue it again. To send both, give each its own key"
        )
    else:
        return
    field = "idempotency_key"
    if len(rows) > 1:
        field = f"{identity.list_argument}[{index}].{field}"
    owner = f"message {id_}" if id_ else "an earlier request in this call"
    problem = (
        f"already used by {owner} with a different {difference}: {identity.describe(earlier)}. "
        f"This request is {identity.describe(requested)}"
    )
    error = IdempotencyKeyError(field, problem, advice, id_)
    if conflicts is None:
        raise error
    conflicts[index] = error


def _extract_compared_values(table: TableSpec, identity: RequestIdentity, row: Row) -> list[Any]:
    values: list[Any] = []
    for column in identity.columns:
        text = row.get(column, table.defaults.get(column, ""))
        if table.types[column] == "text[]":
            values.append(decode_array(text))
        else:
            values.append(text)
    return values
