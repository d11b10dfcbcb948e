"""Reads mappings, sequences and dataclasses as the dicts and lists in which JSON stores them."""

import dataclasses
from collections import UserString
from collections.abc import Mapping, MappingView, Sequence
from enum import Enum
from itertools import islice
from typing import Any, ClassVar, Final, Protocol

from outbox_mail.outbox.write.json_scalars import to_json_scalar
from outbox_mail.outbox.write.pydantic_values import is_pydantic_model, is_secret
from outbox_mail.outbox.write.text_encoding import MAX_ROW_BYTES

_NOT_CONTAINERS: Final = (str, int, float, UserString, bytes, bytearray, memoryview, type)


class Dataclass(Protocol):
    """An instance of any dataclass."""

    __dataclass_fields__: ClassVar[dict[str, Any]]


def unpack_value(value: Any) -> Any:
    """Return a mapping or dataclass as a dict, a sequence as a list, and an enum member as its value.

    Private fields are omitted, and the members of a container are not converted. Any other value is returned unchanged.
    """
    if isinstance(value, _NOT_CONTAINERS) or is_pydantic_model(value) or is_secret(value):
        return value
    if isinstance(value, Enum):
        return unpack_value(value.value)
    if isinstance(value, Mapping):
        return dict(value.items())
    if isinstance(value, (Sequence, MappingView)):
        items: Any = value
        # A range can be longer than memory allows. This many items already exceed the size limit.
        return list(islice(items, MAX_ROW_BYTES))
    if dataclasses.is_dataclass(value):
        # Properties are not read, because one may run a query in the caller's transaction.
        names = [field.name for field in dataclasses.fields(value) if not field.name.startswith("_")]
        return {name: getattr(value, name) for name in names if hasattr(value, name)}
    return value


def convert_key(key: Any) -> Any:
    """Return the string under which a key is stored, or the key itself if it has none."""
    if isinstance(key, str):
        return key
    try:
        stored = key if isinstance(key, int) else to_json_scalar(key)
        if isinstance(stored, int) and not isinstance(stored, bool):
            return str(int(stored))
    except TypeError, ValueError:
        return key
    if isinstance(stored, str):
        return stored
    return key
