"""Give stored parameters back the types and the order that the application passed."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from datetime import datetime, time
from typing import Any

from outbox_mail.mail.parameter_types.scalars import parse_scalar, restore_display_zone, restore_zone
from outbox_mail.mail.templates.typed_values import wrap_value
from outbox_mail.outbox.write.json_object import MAX_DEPTH


def restore_parameters(parameters: Mapping[str, Any], parameter_types: object) -> Mapping[str, Any]:
    """Return the parameters to render a template with. Both arguments must already be decrypted.

    A restored value is still equal to its stored string. SQL or an erasure may have changed either column, so whatever
    does not fit is ignored.
    """
    if not isinstance(parameter_types, dict) or not isinstance(parameters, Mapping):
        return parameters
    restored = dict(parameters)
    for name, entry in parameter_types.items():
        if name in restored and isinstance(entry, dict):
            microseconds = iter(_get_list(entry, "microseconds"))
            restored[name] = _restore_value(restored[name], entry.get("shape"), microseconds, depth=1)
    return restored


def _restore_value(value: object, shape: object, microseconds: Iterator[object], *, depth: int) -> object:
    if not isinstance(shape, dict) or depth > MAX_DEPTH:
        return value
    if isinstance(value, str):
        return _restore_scalar(value, shape, microseconds)
    if isinstance(value, dict):
        return _restore_dictionary(value, shape, microseconds, depth=depth)
    if isinstance(value, list):
        return _restore_list(value, shape, microseconds, depth=depth)
    return value


def _restore_dictionary(
    value: dict[str, Any], shape: dict[str, Any], microseconds: Iterator[object], *, depth: int
) -> dict[str, Any]:
    restored = {key: value[key] for key in _get_list(shape, "order") if isinstance(key, str) and key in value}
    restored.update(value)
    members = shape.get("members")
    if isinstance(members, dict):
        for key, member in restored.items():
            if key in members:
                restored[key] = _restore_value(member, members[key], microseconds, depth=depth + 1)
    return restored


def _restore_list(value: list[Any], shape: dict[str, Any], microseconds: Iterator[object], *, depth: int) -> list[Any]:
    shapes = _get_list(shape, "items")
    indexes = _get_list(shape, "indexes") or [0] * len(value)
    restored = list(value)
    for position, index in enumerate(indexes[: len(value)]):
        if isinstance(index, int) and 0 <= index < len(shapes):
            restored[position] = _restore_value(value[position], shapes[index], microseconds, depth=depth + 1)
    return restored


def _restore_scalar(text: str, shape: dict[str, Any], microseconds: Iterator[object]) -> str:
    value = parse_scalar(shape.get("type"), text)
    if value is None:
        return text
    if isinstance(value, (datetime, time)):
        digits = next(microseconds, 0)
        if isinstance(digits, int) and 0 < digits < 1000 and value.microsecond % 1000 == 0:
            value = value.replace(microsecond=value.microsecond + digits)
    if isinstance(value, datetime):
        value = restore_zone(value, shape)
        value = restore_display_zone(value, shape)
    return wrap_value(text, value)


def _get_list(description: dict[str, Any], key: str) -> list[Any]:
    found = description.get(key)
    if isinstance(found, list):
        return found
    return []
