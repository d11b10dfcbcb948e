"""From the arguments of emit to a row: everything is checked here, before anything is written."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime
from typing import Any, Final, Protocol, TypedDict
from uuid import UUID

from outbox_mail.constants import Priority
from outbox_mail.errors import InvalidRequestError
from outbox_mail.events.types import require_declared, type_name
from outbox_mail.outbox.write.json_object import json_object
from outbox_mail.outbox.write.options import entity_pair, given_arguments, moment, steering_row
from outbox_mail.outbox.write.table_spec import Row
from outbox_mail.outbox.write.text_encoding import version_text

MAX_DATA_BYTES: Final = 64 * 1024
"""Whatever stands between sender and receiver must forward so much, and need not forward more."""

_LONGEST_ENTITY: Final = (60, 150)
"""Of its type and id: with the destination's name they make the ordering key of a delivery."""


Entity = tuple[str, str | int | UUID]


class Model(Protocol):
    """What a pydantic model can do."""

    def model_dump(self, *, mode: str, by_alias: bool) -> dict[str, Any]:
        """Its JSON values by name."""


Data = Mapping[str, Any] | Model


class Details(TypedDict, total=False):
    """Arguments of ``emit`` that few events need; it explains them."""

    version: int
    occurred_at: datetime | None
    idempotency_key: str | None
    priority: Priority


class EventRequest(Details):
    """One event of ``emit_many``: the arguments of ``emit``."""

    type: str
    data: Data
    entity: Entity


_ARGUMENTS: Final = frozenset(EventRequest.__annotations__)


def checked_row(request: Mapping[str, Any]) -> Row:
    """The row for one event, without its number; raises ``InvalidRequestError`` that names the argument."""
    given = given_arguments(request, _ARGUMENTS, ("type", "data", "entity"))
    row = steering_row({name: given[name] for name in ("idempotency_key", "priority") if name in given})
    row["type"] = type_name(request["type"])
    row["version"] = version_text("version", given["version"]) if "version" in given else "1"
    row["entity_type"], row["entity_id"] = entity_pair(request["entity"], *_LONGEST_ENTITY)
    if ":" in row["entity_type"]:
        raise InvalidRequestError("entity[0]", "it has a colon", "Use a plain word, such as 'order'")
    occurred_at = moment("occurred_at", given.get("occurred_at"))
    # PostgreSQL reads "now" as the transaction's start.
    row["occurred_at"] = "now" if occurred_at is None else occurred_at.isoformat()
    data = request["data"]
    if hasattr(data, "model_dump"):
        data = data.model_dump(mode="json", by_alias=True)
    row["data"] = json_object("data", data, MAX_DATA_BYTES)
    require_declared(row["type"], int(row["version"]), row["data"])
    return row
