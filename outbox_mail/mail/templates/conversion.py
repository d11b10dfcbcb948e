"""Convert parameters to the values that a template sees, whether they come from a row, a preview or a manifest."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from datetime import date
from decimal import Decimal
from enum import Enum
from itertools import chain
from typing import Any, Final

from outbox_mail.config.timestamps import parse_timestamp
from outbox_mail.mail.templates.data.parameters import (
    ParameterProblem,
    ParameterSpec,
    apply_defaults,
    apply_upgrades,
    convert_to_exact_number,
    convert_to_url,
    find_parameter_problem,
    get_field_specs,
)
from outbox_mail.mail.templates.data.traits import RichValue, apply_traits, read_traits, strip_traits
from outbox_mail.mail.templates.data.typed_values import (
    DecimalText,
    ExactFloat,
    TypedText,
    convert_scalar,
    unwrap_value,
    wrap_value,
)
from outbox_mail.mail.templates.manifest import Manifest
from outbox_mail.outbox.write.containers import convert_key, unpack_value
from outbox_mail.outbox.write.json_object import MAX_DEPTH

_MAX_PARSED_CHARS: Final = 200
_PARSERS: Final[Mapping[str, Callable[[str], Any]]] = {
    "decimal": Decimal,
    "date": date.fromisoformat,
    "datetime": parse_timestamp,
}
_UNCHANGED: Final = frozenset({int, bool, type(None)})
_UNCHANGED_IF_UNDECLARED: Final = _UNCHANGED | {str, float, TypedText, DecimalText}
_UNCHANGED_KEYS: Final = frozenset({str, int})


def prepare_parameters(
    manifest: Manifest, parameters: Mapping[str, Any], version: int
) -> tuple[dict[str, Any], ParameterProblem | None]:
    """Upgrade parameters, apply their defaults, convert them and validate them.

    Returns the values to render and the first validation problem, which is None if they are valid.
    """
    declared = manifest.parameters or {}
    values = apply_upgrades(manifest.upgrades, parameters, version=version, newest=manifest.schema_version)
    values = _convert_fields(declared, apply_defaults(declared, values), depth=1)
    return values, find_parameter_problem(declared, values)


def _convert_fields(specs: Mapping[str, ParameterSpec], values: dict[Any, Any], depth: int) -> dict[Any, Any]:
    converted = dict(values)
    for name, value in values.items():
        # Most of a large order is undeclared scalars, which are not worth a call.
        if name in specs or type(value) not in _UNCHANGED_IF_UNDECLARED:
            converted[name] = _convert_value(specs.get(name), value, depth)
    for name in values:
        if type(name) not in _UNCHANGED_KEYS:
            return {_convert_key(key, depth): member for key, member in converted.items()}
    return converted


def _convert_items(spec: ParameterSpec | None, items: Sequence[Any], depth: int) -> list[Any]:
    if spec is None and _UNCHANGED_IF_UNDECLARED.issuperset(map(type, items)):
        return list(items)
    if spec is None and _are_flat_dictionaries(items):
        return list(map(dict, items))
    return [_convert_value(spec, item, depth) for item in items]


def _are_flat_dictionaries(items: Sequence[Any]) -> bool:
    """Return whether the items are dictionaries with nothing to convert, without making a call for each."""
    if set(map(type, items)) != {dict}:
        return False
    keys = chain.from_iterable(items)
    values = chain.from_iterable(map(dict.values, items))
    return _UNCHANGED_KEYS.issuperset(map(type, keys)) and _UNCHANGED_IF_UNDECLARED.issuperset(map(type, values))


def _convert_key(key: Any, depth: int) -> Any:
    if isinstance(convert_key(key), str):
        return _convert_value(None, key, depth)
    return key


def _convert_value(spec: ParameterSpec | None, value: Any, depth: int) -> Any:
    kind = type(value)
    if kind in _UNCHANGED or depth > MAX_DEPTH:
        return value
    if kind is dict:
        return _convert_fields({} if spec is None else get_field_specs(spec), value, depth + 1)
    if kind is list or kind is tuple:
        return _convert_items(None if spec is None else spec.items, value, depth + 1)
    if kind not in _UNCHANGED_IF_UNDECLARED:
        plain = _unpack_rich_value(value)
        if plain is not value:
            return _convert_with_traits(spec, plain, read_traits(value), depth)
        if not isinstance(value, (str, float)):
            # The sandbox reports an unsupported object if the template uses it.
            with suppress(TypeError):
                value = convert_scalar(value)
    if spec is None:
        return value
    return _convert_to_declared_type(spec.type, value)


def _unpack_rich_value(value: Any) -> Any:
    if isinstance(value, RichValue):
        return strip_traits(value)
    if isinstance(value, Enum):
        return unpack_value(value.value)
    return unpack_value(value)


def _convert_with_traits(spec: ParameterSpec | None, plain: Any, traits: dict[str, Any], depth: int) -> Any:
    converted = _convert_value(spec, plain, depth)
    if spec is not None and spec.type != "any" and (converted is None or isinstance(converted, bool)):
        return converted  # The stand-ins for these values would fail validation.
    if "default" in traits:
        traits["default"] = _convert_value(None, traits["default"], depth + 1)
    return apply_traits(converted, traits)


def _convert_to_declared_type(type_name: str, value: Any) -> Any:
    """Convert a scalar to its declared type. An invalid value is returned unchanged, for validation to report."""
    if isinstance(value, DecimalText) and type_name in {"integer", "number"}:
        return convert_to_exact_number(unwrap_value(value))
    if isinstance(value, float) and type_name == "decimal":
        return ExactFloat(value)
    if not isinstance(value, str) or isinstance(value, TypedText):
        return value
    if type_name == "url":
        value = convert_to_url(value)
    if type_name not in _PARSERS or len(value) > _MAX_PARSED_CHARS:
        return value
    try:
        return wrap_value(value, _PARSERS[type_name](value))
    except ValueError, ArithmeticError:
        return value
