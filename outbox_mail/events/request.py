"""Validates the arguments of ``emit`` and converts them to a row before anything is written."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from datetime import datetime
from typing import Any, Final, TypedDict
from uuid import UUID

from outbox_mail.constants import Priority
from outbox_mail.errors import InvalidRequestError
from outbox_mail.events.types import validate_event_against_declaration, validate_type_name
from outbox_mail.outbox.records import FAILURE_ENTITY_TYPE
from outbox_mail.outbox.write.json_object import encode_json_object
from outbox_mail.outbox.write.options import (
    build_option_columns,
    validate_arguments,
    validate_datetime,
    validate_entity,
)
from outbox_mail.outbox.write.pydantic_values import PydanticModel
from outbox_mail.outbox.write.table_spec import Row
from outbox_mail.outbox.write.text_encoding import MAX_ROW_BYTES, encode_array, encode_version

MAX_DATA_BYTES: Final = MAX_ROW_BYTES
"""The maximum size of event data. A destination with a lower limit rejects the event when it is delivered."""

MAX_RELATED_ENTITIES: Final = 1000
"""The maximum number of entities in ``after``, which is enough to name each product of a large order."""

_MAX_ENTITY_LENGTHS: Final = (60, 150)
"""The maximum lengths of the entity type and entity id.

Both must fit in the ordering key of a delivery, together with the destination name.
"""


Entity = tuple[str, str | int | UUID]


Data = Mapping[str, Any] | PydanticModel


class EmitOptions(TypedDict, total=False):
    """The optional arguments of ``emit``."""

    version: int
    occurred_at: datetime | None
    idempotency_key: str | None
    priority: Priority | str
    after: Collection[Entity] | None


class EventRequest(EmitOptions):
    """An event to pass to ``emit_many()``. Its keys match the arguments of ``emit()``."""

    type: str
    data: Data
    entity: Entity


_ARGUMENTS: Final = frozenset(EventRequest.__annotations__)


def build_event_row(request: Mapping[str, Any]) -> Row:
    """Validate the arguments of ``emit()`` and return the column values for the new event.

    The sequence number is assigned later, on insert. Raises an ``InvalidRequestError`` that names any invalid
    argument.
    """
    given = validate_arguments(request, _ARGUMENTS, ("type", "data", "entity"))
    row = build_option_columns({name: given[name] for name in ("idempotency_key", "priority") if name in given})
    row["type"] = validate_type_name(request["type"])
    row["version"] = encode_version("version", given["version"]) if "version" in given else "1"
    row["entity_type"], row["entity_id"] = _validate_event_entity("entity", request["entity"])
    if row["entity_type"] == FAILURE_ENTITY_TYPE:
        raise InvalidRequestError(
            "entity[0]",
            f"{FAILURE_ENTITY_TYPE} is reserved for failure events",
            "Use one of your own entities, such as the one in the failure event's data",
        )
    if "after" in given and (related := _validate_related_entities(given["after"])):
        row["related_entities"] = encode_array(related)
    occurred_at = validate_datetime("occurred_at", given.get("occurred_at"))
    # PostgreSQL reads "now" as the transaction's start.
    row["occurred_at"] = "now" if occurred_at is None else occurred_at.isoformat()
    row["data"] = encode_json_object("data", request["data"], MAX_DATA_BYTES)
    validate_event_against_declaration(row["type"], int(row["version"]), row["data"], type(request["data"]))
    return row


def _validate_event_entity(field: str, value: object) -> tuple[str, str]:
    type_, id_ = validate_entity(value, *_MAX_ENTITY_LENGTHS, field=field)
    if ":" in type_:
        raise InvalidRequestError(f"{field}[0]", "must not contain a colon", "Use a simple name, such as 'order'")
    return type_, id_


def _validate_related_entities(value: object) -> list[str]:
    """Return the distinct entities in ``after``, each as ``type:id``."""
    if not isinstance(value, (list, tuple, set, frozenset)) or any(isinstance(each, str) for each in value):
        raise InvalidRequestError("after", "must be a list of entities", "Pass pairs, as in [('customer', 7)]")
    entities: dict[str, None] = {}
    for index, entity in enumerate(value):
        if isinstance(entity, (list, tuple)) and None in entity[1:]:
            raise InvalidRequestError(
                f"after[{index}][1]",
                "must not be None",
                "Leave out an entity that does not exist. If the database assigns the id, call session.flush() first",
            )
        type_, id_ = _validate_event_entity(f"after[{index}]", entity)
        entities[f"{type_}:{id_}"] = None
        if len(entities) > MAX_RELATED_ENTITIES:
            raise InvalidRequestError(
                "after",
                f"has more than {MAX_RELATED_ENTITIES} entities",
                "Name only the entities that the destination may not know yet",
            )
    return list(entities)
