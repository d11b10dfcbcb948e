"""Build the ``parameter_types`` column from the values that an application passed."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from datetime import datetime, time
from typing import Any, Final

from outbox_mail.mail.parameter_types.scalars import describe_display_zone, describe_zone, get_type_name
from outbox_mail.mail.templates.typed_values import VALUE_TYPES, unwrap_value, wrap_value
from outbox_mail.outbox.write.caller_warnings import warn_caller
from outbox_mail.outbox.write.pydantic_values import is_pydantic_model

_Shape = dict[str, Any]

_JSON_SCALARS: Final = frozenset({str, int, float, bool, type(None)})


def describe_parameters(parameters: Any) -> dict[str, Any]:
    """Return an entry for each parameter that JSONB would change.

    ``parameters`` must have passed ``encode_json_object()``, which limits its size and depth.
    """
    if type(parameters) is not dict and is_pydantic_model(parameters):
        parameters = _dump_with_values(parameters)
    entries = {}
    for name, value in parameters.items():
        if type(value) in _JSON_SCALARS:
            continue
        describer = _ShapeDescriber()
        shape = describer.describe(value)
        if describer.has_safe_html:
            warn_caller(
                f"parameters.{name}: HTML that is marked as safe is stored as a plain string, so the template escapes "
                'it again. Pass the unescaped text, or print it with "| safe" and pass "".join(value), a plain string'
            )
        if shape is None:
            continue
        entry: dict[str, Any] = {"shape": shape}
        if any(describer.microseconds):
            entry["microseconds"] = describer.microseconds
        entries[name] = entry
    return entries


def attach_values(converted: Any, original: Any) -> Any:
    """Return ``converted``, a JSON form of ``original``, with strings that remember the values they were made from.

    Warns the caller if the conversion has renamed a field or key of a pydantic model.
    """
    if converted is original:
        return converted
    if is_pydantic_model(original):
        _warn_if_keys_differ(converted, original)
        try:
            original = original.model_dump(mode="python", by_alias=True)
        except (TypeError, ValueError):
            return converted  # Some models, such as those with a set of models, can be dumped only as JSON.
    if isinstance(converted, str) and isinstance(original, VALUE_TYPES):
        return wrap_value(converted, original)
    # Members are paired by position, because pydantic converts keys to strings.
    if isinstance(converted, dict) and isinstance(original, Mapping) and len(converted) == len(original):
        members = map(attach_values, converted.values(), original.values())
        return dict(zip(converted, members, strict=True))
    is_collection = isinstance(original, (list, tuple, set, frozenset, deque))
    if isinstance(converted, list) and is_collection and len(converted) == len(original):
        return list(map(attach_values, converted, original))
    return converted


def _warn_if_keys_differ(converted: Any, model: Any) -> None:
    try:
        by_field_name = model.model_dump(mode="python", by_alias=False)
    except (TypeError, ValueError):
        return
    if _has_renamed_key(converted, by_field_name):
        warn_caller(
            f"parameters: {type(model).__name__} has aliases or non-string keys, but a template sees only the aliases, "
            "and every key as a string. Use string keys, and pass model_dump() for the field names or "
            "model_dump(by_alias=True) for the aliases"
        )


def _has_renamed_key(converted: Any, original: Any) -> bool:
    if isinstance(converted, dict) and isinstance(original, Mapping):
        if original.keys() - converted.keys():
            return True
        return any(_has_renamed_key(converted[key], member) for key, member in original.items())
    if isinstance(converted, list) and isinstance(original, (list, tuple, deque)):
        return any(map(_has_renamed_key, converted, original))
    return False


def _dump_with_values(model: Any) -> Any:
    return attach_values(model.model_dump(mode="json", by_alias=True), model)


class _ShapeDescriber:
    """Describes one parameter, and collects the microseconds that its stored text omits."""

    def __init__(self) -> None:
        self.microseconds: Final[list[int]] = []
        self.has_safe_html = False
        self._is_reordered: Final[dict[tuple[str, ...], bool]] = {}

    def describe(self, value: Any) -> _Shape | None:
        """Return the shape of a value, or None if JSONB keeps the value as it is."""
        if type(value) is dict:
            return self._describe_dictionary(value)
        if type(value) is list or type(value) is tuple:
            return self._describe_list(value)
        value = unwrap_value(value)
        type_name = get_type_name(value)
        if type_name is not None:
            return self._describe_scalar(value, type_name)
        if is_pydantic_model(value):
            return self.describe(_dump_with_values(value))
        # Django also marks plain text as safe, such as a formatted number, which escaping does not harm.
        if hasattr(type(value), "__html__") and ("<" in str(value) or "&" in str(value)):
            self.has_safe_html = True
        return None

    def _describe_scalar(self, value: object, type_name: str) -> _Shape:
        shape: _Shape = {"type": type_name}
        if isinstance(value, (datetime, time)):
            self.microseconds.append(value.microsecond % 1000)
        if isinstance(value, datetime):
            shape.update(describe_zone(value))
            shape.update(describe_display_zone(value))
        return shape

    def _describe_dictionary(self, value: dict[str, Any]) -> _Shape | None:
        members = {}
        for key, member in value.items():
            if type(member) not in _JSON_SCALARS:
                member_shape = self.describe(member)
                if member_shape is not None:
                    members[key] = member_shape
        shape: _Shape = {}
        if members:
            shape["members"] = members
        keys = tuple(value)
        if keys not in self._is_reordered:
            self._is_reordered[keys] = keys != _sort_as_jsonb(keys)
        if self._is_reordered[keys]:
            shape["order"] = keys
        return shape or None

    def _describe_list(self, value: Sequence[Any]) -> _Shape | None:
        if _JSON_SCALARS.issuperset(map(type, value)):
            return None
        shapes: list[_Shape | None] = []
        indexes: list[int] = []
        index_by_repr: dict[str, int] = {}
        for item in value:
            shape = self.describe(item)
            # Most items are like the previous one, and comparing is faster than repr().
            if indexes and shape == shapes[indexes[-1]]:
                indexes.append(indexes[-1])
                continue
            index = index_by_repr.setdefault(repr(shape), len(shapes))
            if index == len(shapes):
                shapes.append(shape)
            indexes.append(index)
        if shapes == [None]:
            return None
        if len(shapes) == 1:
            return {"items": shapes}
        return {"items": shapes, "indexes": indexes}


def _sort_as_jsonb(keys: tuple[str, ...]) -> tuple[str, ...]:
    """Sort keys as JSONB does: by their length in bytes, and then by code point."""
    return tuple(sorted(keys, key=lambda key: (len(key.encode()), key)))
