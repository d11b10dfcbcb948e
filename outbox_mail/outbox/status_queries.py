"""The parts that the application's status queries for emails and for events have in common.

These queries run on the application's connection, so they select only text, and take only text parameters.
"""

from __future__ import annotations

import reprlib
from collections.abc import Iterable, Mapping
from typing import Any
from uuid import UUID

from outbox_mail.errors import InvalidRequestError
from outbox_mail.outbox.write.lazy_strings import is_string_like
from outbox_mail.outbox.write.options import validate_entity

Entity = tuple[str, str | int | UUID]
"""An entity's type and id, as the application passes them."""

RequestedEntities = Mapping[tuple[str, str], Entity]
"""The application's own value for each entity, by the type and id as they are stored."""


def validate_list(field: str, value: object, example: str) -> list[Any]:
    """Return the items of any iterable but a string or mapping. Otherwise raise ``InvalidRequestError``."""
    if is_string_like(value) or isinstance(value, bytes) or not isinstance(value, Iterable):
        raise InvalidRequestError(
            field, f"expected a list, got {type(value).__name__}", f"Pass a list, such as {example}"
        )
    return list(value)


def validate_entities(value: object) -> RequestedEntities | None:
    """Return the distinct entities in the given order. Raises ``InvalidRequestError`` if one is invalid."""
    if value is None:
        return None
    example = "[('order', 42)]"
    items = validate_list("entities", value, example)
    if len(items) == 2 and is_string_like(items[0]):
        raise InvalidRequestError("entities", "expected a list of (type, id) pairs", f"Pass a list, such as {example}")
    entities: dict[tuple[str, str], Entity] = {}
    for index, item in enumerate(items):
        stored = validate_entity(item, max_type_chars=100, max_id_chars=255, field=f"entities[{index}]")
        entities.setdefault(stored, (stored[0], item[1]))
    return entities


def validate_ids(value: object) -> list[UUID] | None:
    """Return the distinct ids in the given order. Raises ``InvalidRequestError`` if one is not a UUID."""
    if value is None:
        return None
    ids = []
    for index, item in enumerate(validate_list("ids", value, "[message_id]")):
        try:
            ids.append(UUID(str(item)))
        except ValueError:
            raise InvalidRequestError(
                f"ids[{index}]", f"{reprlib.repr(item)} is not a UUID", "Pass an id that enqueue or emit returned"
            ) from None
    return list(dict.fromkeys(ids))
