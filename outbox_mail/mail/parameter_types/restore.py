"""Give stored parameters back the types and the order that the application passed."""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from datetime import datetime, time
from typing import Any, Final

from outbox_mail.mail.parameter_types.scalars import parse_scalar, restore_display_zone, restore_zone
from outbox_mail.mail.templates.data.traits import apply_traits
from outbox_mail.mail.templates.data.typed_values import wrap_value
from outbox_mail.outbox.write.json_object import MAX_DEPTH

_NO_MICROSECONDS: Final[Iterator[object]] = iter(())


def restore_parameters(parameters: Mapping[str, Any], parameter_types: object) -> Mapping[str, Any]:
    """Return the parameters to render a template with. Both arguments must already be decrypted.

    A restored value is still equal to its stored string. SQL or an erasure may have changed either column, so whatever
    does not fit is ignored.
    """
    if not isinstance(parameter_types, dict) or not isinstance(parameters, Mapping):
        return parameters
    restored = dict(parameters)
    for name, entry in parameter_types.items():
        if name in restored:
            restored[name] = _restore_entry(restored[name], entry, depth=1)
    return restored


def _restore_entry(value: object, entry: object, *, depth: int) -> object:
    if type(entry) is not dict:
        return value
    microseconds = _NO_MICROSECONDS
    if "microseconds" in entry:
        microseconds = iter(_get_list(entry, "microseconds"))
    return _restore_value(value, entry.get("shape"), microseconds, depth=depth)


def _restore_value(value: object, shape: object, microseconds: Iterator[object], *, depth: int) -> object:
    if type(shape) is not dict or depth > MAX_DEPTH:
        return value
    restored = value
    if type(value) is str:
        restored = _restore_scalar(value, shape, microseconds)
    elif type(value) is dict:
        restored = _restore_dictionary(value, shape, microseconds, depth=depth)
    elif type(value) is list:
        restored = _restore_list(value, shape, microseconds, depth=depth)
    if "traits" in shape:
        return apply_traits(restored, _restore_traits(value, shape["traits"], depth=depth))
    return restored


def _restore_traits(stored: object, traits: object, *, depth: int) -> dict[str, Any]:
    if not isinstance(traits, dict) or traits.get("stored", stored) != stored:
        return {}
    entry = traits.get("default")
    if isinstance(entry, dict):
        return traits | {"default": _restore_entry(entry.get("value"), entry, depth=depth + 1)}
    return traits


def _restore_dictionary(
    value: dict[str, Any], shape: dict[str, Any], microseconds: Iterator[object], *, depth: int
) -> dict[Any, Any]:
    restored = {key: value[key] for key in _get_list(shape, "order") if type(key) is str and key in value}
    restored |= value
    members = shape.get("members")
    if type(members) is dict:
        for key, member in restored.items():
            if key in members:
                restored[key] = _restore_value(member, members[key], microseconds, depth=depth + 1)
    if "keys" in shape and type(shape["keys"]) is dict:
        return {_restore_key(key, shape["keys"].get(key), depth=depth): member for key, member in restored.items()}
    return restored


def _restore_key(text: str, entry: object, *, depth: int) -> object:
    key: object = text
    if isinstance(entry, dict) and isinstance(entry.get("shape"), dict) and entry["shape"].get("type") == "integer":
        with suppress(ValueError):
            key = int(text)
    return _restore_entry(key, entry, depth=depth)


def _restore_list(value: list[Any], shape: dict[str, Any], microseconds: Iterator[object], *, depth: int) -> list[Any]:
    shapes = _get_list(shape, "items")
    indexes = _get_list(shape, "indexes")
    if not indexes and shapes and type(shapes[0]) is dict and shapes[0].keys() == {"order"} and depth < MAX_DEPTH:
        return _reorder_items(value, _get_list(shapes[0], "order"))
    indexes = indexes or [0] * len(value)
    restored = list(value)
    for position, index in enumerate(indexes[: len(value)]):
        if type(index) is int and 0 <= index < len(shapes):
            restored[position] = _restore_value(value[position], shapes[index], microseconds, depth=depth + 1)
    return restored


def _reorder_items(items: list[Any], order: list[Any]) -> list[Any]:
    """Give every dictionary in a list the same key order. This is all that the lines of most orders need."""
    ordered_keys = dict.fromkeys(key for key in order if type(key) is str)
    restored = list(items)
    for position, item in enumerate(items):
        if type(item) is dict:
            reordered = ordered_keys | item
            if len(reordered) > len(item):
                reordered = {key: member for key, member in reordered.items() if key in item}
            restored[position] = reordered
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
    if key in description and type(description[key]) is list:
        items: list[Any] = description[key]
        return items
    return []
