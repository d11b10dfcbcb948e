"""The orders in which messages are listed, and how a page says where the next one begins."""

from __future__ import annotations

import base64
import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final
from uuid import UUID

from outbox_mail.errors import UsageError
from outbox_mail.outbox.records import Outbox
from outbox_mail.outbox.status import Status


@dataclass(frozen=True, slots=True)
class Order:
    """What a list goes by. ``branches``: conditions that split it so that each part is read in order by one index."""

    column: str
    descending: bool
    branches: tuple[str, ...] = ("true",)

    @property
    def by(self) -> str:
        """SQL for ORDER BY of rows ``m``."""
        way = "DESC" if self.descending else "ASC"
        return f"m.{self.column} {way}, m.id {way}"

    def beyond(self, place: Mapping[str, Any]) -> list[str]:
        """The condition on row ``m`` by which a page begins at ``place``; none for the first."""
        if not place:
            return []
        sign = "<" if self.descending else ">"
        if self.column == "id":
            return [f"m.id {sign} %(cursor_id)s"]
        # The first condition is what an index on the column alone can use.
        return [
            f"m.{self.column} {sign}= %(place)s::timestamptz",
            f"(m.{self.column}, m.id) {sign} (%(place)s::timestamptz, %(cursor_id)s)",
        ]


BY_STATUS: Final = {
    Status.PENDING: Order(
        "due_at",
        descending=False,
        branches=(
            *(f"m.published_at IS NULL AND m.hold_id IS NULL AND m.priority = {number}" for number in (1, 2, 3)),
            "m.published_at IS NOT NULL",
            "m.hold_id IS NOT NULL AND m.published_at IS NULL",
        ),
    ),
    Status.SENDING: Order("locked_at", descending=False),
    Status.SENT: Order("sent_at", descending=True),
    Status.FAILED: Order("failed_at", descending=True),
}
BY_AGE: Final = Order("created_at", descending=True)
BY_ID: Final = Order("id", descending=True)


_LISTED: Final = (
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
_OWN: Final = {"mail": ("to",), "events": ("event_id", "destination")}
"""What else is listed of a channel's messages, after their kind."""
_FILTERED: Final = {"mail": ("cc", "bcc", "provider")}


def listed(outbox: Outbox) -> tuple[str, ...]:
    """The columns of a list."""
    return ("id", "status", outbox.kind, *_OWN.get(outbox.name, ()), *_LISTED)


def searched_sql(outbox: Outbox) -> str:
    """These columns of a table, and those that a ``Filter`` has conditions on: nothing of what a mail says.

    For a subquery, where ``*`` would need the right to read all of them.
    """
    return ", ".join(f'"{name}"' for name in (*listed(outbox), *_FILTERED.get(outbox.name, ())))


def columns_sql(outbox: Outbox, order: Order) -> str:
    """These columns of row ``m``, and its ``place``."""
    return ", ".join([*(f'm."{name}"' for name in listed(outbox)), f"m.{order.column}::text AS place"])


def page_sql(outbox: Outbox, order: Order, conditions: Sequence[str]) -> str:
    """SELECTs the first ``%(limit)s`` rows in this order."""
    parts = (
        f"""(SELECT {columns_sql(outbox, order)} FROM {outbox.table} m WHERE {" AND ".join([branch, *conditions])}
            ORDER BY {order.by} LIMIT %(limit)s)"""
        for branch in order.branches
    )
    return f"SELECT * FROM ({' UNION ALL '.join(parts)}) m ORDER BY {order.by} LIMIT %(limit)s"


def write_cursor(order: Order, row: Mapping[str, Any]) -> str:
    # PostgreSQL's own text of a time, because not all of its times exist in Python.
    written = json.dumps([order.column, row["place"], str(row["id"])], separators=(",", ":"))
    return base64.urlsafe_b64encode(written.encode()).decode().rstrip("=")


def read_cursor(text: str, order: Order) -> tuple[str, UUID]:
    try:
        padded = text + "=" * (-len(text) % 4)
        column, place, id_ = json.loads(base64.b64decode(padded, altchars=b"-_", validate=True))
        if column == order.column and isinstance(place, str) and place.isascii() and "\0" not in place:
            return place, UUID(id_)
    except (ValueError, TypeError, AttributeError, RecursionError):
        pass
    raise not_a_cursor()


def not_a_cursor() -> UsageError:
    return UsageError("after", "it is not the next of a page with the same filters", "Begin again without it")
