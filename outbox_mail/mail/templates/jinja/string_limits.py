"""Check the size of string operations whose output can be much larger than their input, before they run."""

import re
import types
from collections.abc import Callable, Iterable, Mapping
from functools import lru_cache, partial
from string import Formatter
from typing import Any, Final

from jinja2.sandbox import SandboxedEscapeFormatter, SandboxedFormatter
from markupsafe import Markup

from outbox_mail.mail.templates.data.printf import replace_none
from outbox_mail.mail.templates.jinja.allowlist import SizeCheckedStringMethod
from outbox_mail.mail.templates.jinja.internals import MeteredEnvironment
from outbox_mail.mail.templates.render_limits import SCALAR_TYPES, RenderLimitError

_PADDING: Final = frozenset({"center", "ljust", "rjust", "zfill"})
_MAX_PADDING: Final = 1000
# Captures a format's width and precision, which determine the output size.
_PRINTF: Final = re.compile(r"%(?:\([^)]{0,100}\))?[-+ #0]*(\*|\d+)?(?:\.(\*|\d+))?")
_LONG_NUMBER: Final = re.compile(r"\d{4,}")
_FIELD_TOO_WIDE: Final = (
    "a format field is wider than 999 characters. Reduce the width or precision in the format string"
)


def wrap_string_method(environment: MeteredEnvironment, value: Any) -> Callable[..., str] | None:
    """Wrap a string method that can produce huge output, such as ``replace``, so that its size is checked.

    Returns None if ``value`` is not such a method.
    """
    if not isinstance(value, (types.BuiltinMethodType, types.MethodType)) or not isinstance(value.__self__, str):
        return None
    name = value.__name__
    if name in _PADDING:
        return SizeCheckedStringMethod(partial(_pad_within_limits, value))
    if name == "replace":
        return SizeCheckedStringMethod(partial(replace_within_limits, environment, value))
    if name == "join":
        return SizeCheckedStringMethod(partial(_join_within_limits, environment, value))
    if name == "format":
        return SizeCheckedStringMethod(partial(_format_within_limits, environment, value.__self__))
    return None


def _pad_within_limits(method: Callable[..., str], width: int, *fill: str) -> str:
    if width > _MAX_PADDING:
        raise RenderLimitError(
            f"the template pads a string to more than {_MAX_PADDING} characters. Use a smaller width"
        )
    return method(width, *fill)


def replace_within_limits(environment: MeteredEnvironment, method: Any, old: str, new: str, count: int = -1) -> str:
    """Call a string's ``replace`` method, after checking the size of the result."""
    new = replace_none(new)
    check_replace_size(environment, method.__self__, old, new, count)
    replaced: str = method(old, new, count)
    return replaced


def check_replace_size(environment: MeteredEnvironment, text: str, old: str, new: str, count: int | None) -> None:
    """Raise ``RenderLimitError`` if the result of ``text.replace(old, new, count)`` would be too large."""
    found = text.count(old)
    if count is not None and count >= 0:
        found = min(found, count)
    environment.meter.reserve_output_size(len(text) + found * len(new))


def _join_within_limits(environment: MeteredEnvironment, method: Any, values: Iterable[Any]) -> str:
    check_join_size(environment, method.__self__, values)
    joined: str = method(map(replace_none, values))
    return joined


def check_join_size(environment: MeteredEnvironment, separator: str, values: Any) -> None:
    """Raise ``RenderLimitError`` if the result of ``separator.join(values)`` would be too large."""
    environment.meter.reserve_output_size(len(separator) * len(values))
    environment.meter.count_value_size(values)


def _format_within_limits(environment: MeteredEnvironment, template: str, /, *args: Any, **kwargs: Any) -> str:
    formatter: _BoundedEscapeFormatter | _BoundedFormatter
    if isinstance(template, Markup):
        formatter = _BoundedEscapeFormatter(environment, escape=template.escape)
    else:
        formatter = _BoundedFormatter(environment)
    formatter.bounds = environment
    text = formatter.vformat(template, args, kwargs)
    if isinstance(template, Markup):
        return Markup(text)  # noqa: S704 - the formatter escaped the values
    return text


def check_printf_size(environment: MeteredEnvironment, template: Any, values: Any) -> None:
    """Raise ``RenderLimitError`` if the result of ``template % values`` would be too large."""
    if not isinstance(template, str):
        return
    fields = _count_printf_fields_cached(template) if len(template) < 100 else _count_printf_fields(template)
    if not isinstance(values, list) or any(type(value) not in SCALAR_TYPES for value in values):
        environment.meter.count_value_size(values)
    if isinstance(values, Mapping):
        # Many fields may reference the same value.
        environment.meter.reserve_output_size(
            fields * sum(len(value) for value in values.values() if hasattr(value, "__len__"))
        )


def _count_printf_fields(template: str) -> int:
    fields = 0
    for match in _PRINTF.finditer(template):
        fields += 1
        for number in match.groups():
            if number is not None and (number == "*" or len(number) > 3):
                raise RenderLimitError(_FIELD_TOO_WIDE)
    return fields


_count_printf_fields_cached: Final = lru_cache(maxsize=256)(_count_printf_fields)


class _SizeCheckingFormatter(Formatter):
    """A string formatter that counts the length of each formatted field against the render limits."""

    bounds: MeteredEnvironment

    def format_field(self, value: Any, format_spec: str) -> Any:
        """Format one replacement field and count its length against the render limits."""
        if _LONG_NUMBER.search(format_spec):
            raise RenderLimitError(_FIELD_TOO_WIDE)
        if value is None:
            return ""
        text = super().format_field(self.bounds.meter_output(value), format_spec)
        self.bounds.tick(len(text))
        return text

    def convert_field(self, value: Any, conversion: Any) -> Any:
        """Count the value's size against the render limits, then apply the ``!r`` or ``!s`` conversion."""
        if value is None:
            return None
        return super().convert_field(self.bounds.meter_output(value), conversion)


class _BoundedFormatter(_SizeCheckingFormatter, SandboxedFormatter):
    """A sandboxed implementation of ``str.format`` that enforces the render limits."""


class _BoundedEscapeFormatter(_SizeCheckingFormatter, SandboxedEscapeFormatter):
    """A sandboxed implementation of ``Markup.format`` that enforces the render limits."""
