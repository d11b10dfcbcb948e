"""List and count event deliveries. Every query reads a bounded number of rows, whatever the filter."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

import psycopg
from psycopg import Connection

from outbox_mail.operations.filters import MessageFilter
from outbox_mail.operations.messages.actions import DISMISSED_CODES
from outbox_mail.operations.messages.pagination import (
    BY_AGE,
    BY_ID,
    BY_STATUS,
    SortOrder,
    build_cursor_error,
    build_page_sql,
    decode_cursor,
    encode_cursor,
)
from outbox_mail.operations.messages.queries import TIMEOUT_SECONDS
from outbox_mail.operations.row_loading import open_dict_cursor
from outbox_mail.outbox.db.timeouts import begin_read_only_transaction
from outbox_mail.outbox.status import Status

DISMISSED: Final = "DISMISSED"
"""The name under which cancelled, discarded and skipped deliveries are counted separately from other failures."""
MAX_SCANNED_ROWS: Final = 10_000
_MAX_COUNTED_ROWS: Final = 5_000
_IS_DISMISSED: Final = "coalesce(m.error_code = ANY (%(dismissed_codes)s), false)"
_ADVICE: Final = "Filter by status or entity"


@dataclass(frozen=True, slots=True)
class DeliveryPage:
    """A page of deliveries. ``next`` is the cursor for the next page, or None on the last page."""

    deliveries: Sequence[Mapping[str, Any]]
    next: str | None
    is_cut_short: bool = False
    """Whether the page ended at the scan limit before it was full. More matches may follow on the next page."""


@dataclass(frozen=True, slots=True)
class DeliveryCount:
    """A number of deliveries, which is a lower bound unless ``is_exact`` is true."""

    count: int
    is_exact: bool


def list_deliveries(
    connection: Connection[Any],
    criteria: MessageFilter,
    *,
    dismissed: bool | None = None,
    limit: int = 50,
    after: str | None = None,
) -> DeliveryPage:
    """Return a page of the deliveries that match ``criteria``, in the same order as ``list_messages()``.

    ``dismissed`` selects only (True) or excludes (False) the deliveries that an operator has dismissed. Raises
    ``UsageError`` for an invalid cursor.
    """
    order = BY_AGE if criteria.entity else BY_STATUS[criteria.status] if criteria.status else BY_ID
    conditions, parameters = criteria.to_sql()
    if dismissed is not None:
        conditions.append(_IS_DISMISSED if dismissed else f"NOT {_IS_DISMISSED}")
    position = dict(zip(("place", "cursor_id"), decode_cursor(after, order), strict=True)) if after else {}
    # The last scanned row is returned even if it does not match, because the next page must start from it.
    sql = f"""SELECT * FROM (
            SELECT m.*, {" AND ".join(["true", *conditions])} AS matches,
                row_number() OVER (ORDER BY {order.order_by_sql} ROWS UNBOUNDED PRECEDING) = %(limit)s AS is_last
            FROM ({_build_scan_sql(criteria, order, position)}) m) m
        WHERE m.matches OR m.is_last ORDER BY {order.order_by_sql} LIMIT {limit + 1:d}"""
    parameters |= position | {"limit": MAX_SCANNED_ROWS, "dismissed_codes": list(DISMISSED_CODES)}
    try:
        with (
            begin_read_only_transaction(connection, TIMEOUT_SECONDS, advice=_ADVICE),
            open_dict_cursor(connection) as cursor,
        ):
            rows = cursor.execute(sql, parameters).fetchall()
    except psycopg.DataError:
        if not after:
            raise
        raise build_cursor_error() from None
    if len(rows) > limit:
        return DeliveryPage(rows[:limit], encode_cursor(order, rows[limit - 1]))
    if rows and rows[-1]["is_last"]:
        return DeliveryPage([row for row in rows if row["matches"]], encode_cursor(order, rows[-1]), is_cut_short=True)
    return DeliveryPage(rows, None)


def count_deliveries(connection: Connection[Any], criteria: MessageFilter) -> dict[str, DeliveryCount]:
    """Count the deliveries that match ``criteria`` in each status, and under ``DISMISSED``."""
    counts = {}
    with begin_read_only_transaction(connection, TIMEOUT_SECONDS, advice=_ADVICE):
        for status, order in BY_STATUS.items():
            narrowed = replace(criteria, status=status)
            conditions, parameters = narrowed.to_sql()
            matches = " AND ".join(conditions)
            [(scanned, matching, dismissed)] = connection.execute(
                f"""SELECT count(*), count(*) FILTER (WHERE {matches}),
                        count(*) FILTER (WHERE {matches} AND m.status = '{Status.FAILED}' AND {_IS_DISMISSED})
                    FROM ({_build_scan_sql(narrowed, BY_AGE if criteria.entity else order, {})}) m""",
                parameters | {"limit": _MAX_COUNTED_ROWS, "dismissed_codes": list(DISMISSED_CODES)},
            ).fetchall()
            counts[status.value] = DeliveryCount(matching - dismissed, scanned < _MAX_COUNTED_ROWS)
            if status is Status.FAILED:
                counts[DISMISSED] = DeliveryCount(dismissed, scanned < _MAX_COUNTED_ROWS)
    return counts


def _build_scan_sql(criteria: MessageFilter, order: SortOrder, position: Mapping[str, Any]) -> str:
    """Return a query for the rows to examine, using only the conditions that an index supports."""
    indexed, _ = MessageFilter(status=criteria.status, entity=criteria.entity, outbox=criteria.outbox).to_sql()
    return build_page_sql(criteria.outbox, order, [*indexed, *order.build_after_cursor_sql(position)])
