"""Make None print nothing in ``%`` formats, whatever conversion the field asks for."""

import re
from typing import Any, Final

_FIELD: Final = re.compile(
    r"%%|%(?P<key>\((?P<name>[^)]{0,100})\))?[-+ #0]{0,10}(?P<width>\d{0,3})(?:\.\d{0,3})?[hlL]?[a-zA-Z]"
)


def replace_none(value: Any) -> Any:
    """Return an empty string for None, and any other value unchanged."""
    if value is None:
        return ""
    return value


def format_printf(template: str, values: Any) -> str:
    """Return ``template % values``. The field of a None is left empty, and keeps its width."""
    if values is None:
        values = (None,)
    if isinstance(values, tuple) and any(value is None for value in values):
        empty = {index for index, value in enumerate(values) if value is None}
        return _convert_to_string_fields(template, empty) % tuple(map(replace_none, values))
    if isinstance(values, dict) and any(value is None for value in values.values()):
        empty = {name for name, value in values.items() if value is None}
        return _convert_to_string_fields(template, empty) % {name: replace_none(values[name]) for name in values}
    formatted: str = template % values
    return formatted


def _convert_to_string_fields(template: str, fields: set[Any]) -> str:
    """Change the conversion of the fields with the given names or positions to ``s``."""
    position = -1

    def convert(field: re.Match[str]) -> str:
        nonlocal position
        if field[0] == "%%":
            return field[0]
        position += 1
        if field["name"] in fields or position in fields:
            return f"%{field['key'] or ''}{field['width']}s"
        return field[0]

    # Markup stays Markup, so that it escapes the values.
    return type(template)(_FIELD.sub(convert, template))
