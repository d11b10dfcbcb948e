"""Sort orders and cursors for keyset pagination of messages."""

import base64
import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple
from uuid import UUID

from outbox_mail.errors import UsageError
from outbox_mail.outbox.records import Outbox
from outbox_mail.outbox.status import Status


@dataclass(frozen=True, slots=True)
class SortOrder:
    """The column and direction by which a message list is sorted.

    If no single index covers the whole list, ``branches`` contains one SQL condition per partial index. Each branch
    is queried separately, and the results are merged.
    """

    column: str
    descending: bool
    branches: tuple[str, ...] = ("true",)

    @property
    def order_by_sql(self) -> str:
        """The SQL ORDER BY expression for this sort order. It refers to the messages table by the alias ``m``."""
        direction = "DESC" if self.descending else "ASC"
        return f"m.{self.column} {direction}, m.id {direction}"

    def build_after_cursor_sql(self, position: Mapping[str, Any]) -> list[str]:
        """Return the SQL conditions that select the messages after the pagination cursor's position.

        For the first page, ``position`` is empty and an empty list is returned.
        """
        if not position:
            return []
        sign = "<" if self.descending else ">"
        if self.column == "id":
            return [f"m.id {sign} %(cursor_id)s"]
        # An index on the column alone can use only the first condition.
        return [
            f"m.{self.column} {sign}= %(place)s::timestamptz",
            f"(m.{self.column}, m.id) {sign} (%(place)s::timestamptz, %(cursor_id)s)",
        ]


BY_STATUS: Final = {
    Status.PENDING: SortOrder(
        "due_at",
        descending=False,
        branches=(
            *(f"m.published_at IS NULL AND m.hold_id IS NULL AND m.priority = {number}" for number in (1, 2, 3)),
            "m.published_at IS NOT NULL",
            "m.hold_id IS NOT NULL AND m.published_at IS NULL",
        ),
    ),
    Status.SENDING: SortOrder("locked_at", descending=False),
    Status.SENT: SortOrder("sent_at", descending=True),
    Status.FAILED: SortOrder("failed_at", descending=True),
}
BY_AGE: Final = SortOrder("created_at", descending=True)
BY_ID: Final = SortOrder("id", descending=True)
BY_REPORT: Final = SortOrder("received_at", descending=True)
"""The order of bounces and complaints. Its column and id are those of ``email_feedback``."""


class FoundRows(NamedTuple):
    """The rows that a search found for one page."""

    rows: Sequence[dict[str, Any]]
    is_complete: bool = True
    """False if matches may be missing because the search index is still being built."""
    scan_cursor: str | None = None
    """The cursor to continue from, if the scan limit ended the page before it was full."""


_COMMON_COLUMNS: Final = (
    "priority",
    "created_at",
    "due_at",
    "expires_at",
    "published_at",
    "locked_at",
    "sent_at",
    "failed_at",
    "attempt_count",
    "error_code",
    "hold_id",
    "entity_type",
    "entity_id",
    "ordering_key",
    "ordering_seq",
    "tags",
    "staging",
)
_CHANNEL_COLUMNS: Final = {"mail": ("to",), "events": ("event_id", "destination")}
"""The extra columns that a message list shows only for emails or only for events."""
_FILTER_COLUMNS: Final = {"mail": ("cc", "bcc", "provider", "provider_message_id", "outcomes")}


def get_message_list_columns(outbox: Outbox) -> tuple[str, ...]:
    """Return the names of the database columns that a message list displays."""
    return ("id", "status", outbox.kind, *_CHANNEL_COLUMNS.get(outbox.name, ()), *_COMMON_COLUMNS)


def build_searchable_columns_sql(outbox: Outbox) -> str:
    """Return the comma-separated names of the columns that message lists display or filter on.

    Subqueries select these columns instead of ``*``, because some database roles may not read the message content.
    """
    names = get_message_list_columns(outbox) + _FILTER_COLUMNS.get(outbox.name, ())
    return ", ".join(f'"{name}"' for name in (*names, "account"))


def build_select_list_sql(outbox: Outbox, order: SortOrder) -> str:
    """Return the SQL select list for a page of messages. It refers to the messages table by the alias ``m``.

    An extra column named ``place`` contains the sort key, which is used to build the pagination cursor.
    """
    columns = [f'm."{name}"' for name in get_message_list_columns(outbox)]
    columns.append("m.account")
    columns.append(f"m.{order.column}::text AS place")
    return ", ".join(columns)


def build_page_sql(outbox: Outbox, order: SortOrder, conditions: Sequence[str], columns: str = "") -> str:
    """Return a query for one sorted page of matching messages. The ``limit`` query parameter sets the page size."""
    parts = (
        f"""(SELECT {columns or build_select_list_sql(outbox, order)} FROM {outbox.table} m
            WHERE {" AND ".join([branch, *conditions])}
            ORDER BY {order.order_by_sql} LIMIT %(limit)s)"""
        for branch in order.branches
    )
    return f"SELECT * FROM ({' UNION ALL '.join(parts)}) m ORDER BY {order.order_by_sql} LIMIT %(limit)s"


def encode_cursor(order: SortOrder, row: Mapping[str, Any]) -> str:
    # Use PostgreSQL's text form, because Python cannot represent every timestamp.
    payload = json.dumps([order.column, row["place"], str(row.get("place_id") or row["id"])], separators=(",", ":"))
    return base64.urlsafe_b64encode(payload.encode()).decode().rstrip("=")


def decode_cursor(text: str, order: SortOrder) -> tuple[str, UUID]:
    try:
        padded = text + "=" * (-len(text) % 4)
        column, position, id_ = json.loads(base64.b64decode(padded, altchars=b"-_", validate=True))
        if column == order.column and isinstance(position, str) and position.isascii() and "\0" not in position:
            return position, UUID(id_)
    except ValueError, TypeError, AttributeError, RecursionError:
        pass
    raise build_cursor_error()


def build_cursor_error() -> UsageError:
    return UsageError("after", "not a valid cursor for these filters", "Omit the cursor to start from the first page")
