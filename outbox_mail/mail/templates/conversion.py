"""Convert parameters to the values that a template sees, whether they come from a row, a preview or a manifest."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import date
from decimal import Decimal
from enum import Enum
from typing import Any, Final

from outbox_mail.config.timestamps import parse_timestamp
from outbox_mail.mail.templates.manifest import Manifest
from outbox_mail.mail.templates.parameters import (
    ParameterProblem,
    ParameterSpec,
    apply_defaults,
    apply_upgrades,
    convert_to_exact_number,
    convert_to_url,
    find_parameter_problem,
    get_field_specs,
)
from outbox_mail.mail.templates.typed_values import (
    DecimalText,
    ExactFloat,
    TypedText,
    convert_scalar,
    unwrap_value,
    wrap_value,
)
from outbox_mail.outbox.write.json_object import MAX_DEPTH

_MAX_PARSED_CHARS: Final = 200
_PARSERS: Final[Mapping[str, Callable[[str], Any]]] = {
    "decimal": Decimal,
    "date": date.fromisoformat,
    "datetime": parse_timestamp,
}
_UNCHANGED: Final = frozenset({int, bool, type(None)})
_UNCHANGED_IF_UNDECLARED: Final = _UNCHANGED | {str}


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


def _convert_fields(specs: Mapping[str, ParameterSpec], values: dict[str, Any], depth: int) -> dict[str, Any]:
    # Most of a large order is flat rows of undeclared strings and integers.
    if not specs and _UNCHANGED_IF_UNDECLARED.issuperset(map(type, values.values())):
        return dict(values)
    return {name: _convert_value(specs.get(name), value, depth) for name, value in values.items()}


def _convert_value(spec: ParameterSpec | None, value: Any, depth: int) -> Any:
    kind = type(value)
    if kind is str and spec is None:
        return value
    if kind in _UNCHANGED or depth > MAX_DEPTH:
        return value
    if isinstance(value, dict):
        return _convert_fields(get_field_specs(spec), value, depth + 1)
    if kind is list or kind is tuple:
        item_spec = spec.items if spec is not None else None
        return [_convert_value(item_spec, item, depth + 1) for item in value]
    if isinstance(value, Enum) or not isinstance(value, (str, float)):
        # The sandbox reports an unsupported object if the template uses it.
        with suppress(TypeError):
            value = convert_scalar(value)
    if spec is None:
        return value
    return _convert_to_declared_type(spec.type, value)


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
    except (ValueError, ArithmeticError):
        return value
