"""Wrap Jinja2's built-in filters and tests so that they respect the limits on rendering time and output size.

``random`` and ``lipsum`` are excluded to keep rendering deterministic, and ``pprint`` because it is a debugging aid.
Lazy filters (``map``, ``select``, ``batch``, …) return lists here, so that they can be measured immediately.
"""

import functools
import inspect
from collections.abc import Callable, Mapping
from typing import Any, Final

from jinja2.tests import TESTS

from outbox_mail.mail.templates.data.traits import strip_traits
from outbox_mail.mail.templates.data.typed_values import TypedText
from outbox_mail.mail.templates.jinja.allowlist import DATA_TYPES
from outbox_mail.mail.templates.jinja.internals import count_context_arguments
from outbox_mail.mail.templates.jinja.sandbox import ResourceLimitedEnvironment
from outbox_mail.mail.templates.jinja.string_limits import check_join_size, check_printf_size, check_replace_size
from outbox_mail.mail.templates.jinja.value_filters import build_value_filters
from outbox_mail.mail.templates.render_limits import RenderLimitError

_EXCLUDED: Final = frozenset({"pprint", "random"})
_IDENTITY_TESTS: Final = ("boolean", "false", "true")
_CONTEXTS: Final = frozenset({"context", "environment", "eval_ctx"})

Arguments = Mapping[str, Any]
"""A filter's arguments, keyed by Jinja2's parameter names. Type checking is left to Jinja2."""


def install_resource_limited_filters(environment: ResourceLimitedEnvironment) -> None:
    """Replace the Jinja2 environment's filters and tests with wrappers that enforce the render limits."""
    environment.filters = {
        name: _wrap_filter_with_limits(environment, name, function)
        for name, function in build_value_filters().items()
        if name not in _EXCLUDED
    }
    tests: dict[str, Any] = dict(TESTS)
    for name in _IDENTITY_TESTS:
        tests[name] = functools.partial(_test_plain_value, tests[name])
    environment.tests = {name: _wrap_test_with_limits(environment, function) for name, function in tests.items()}


def _test_plain_value(test: Callable[[Any], bool], value: Any) -> bool:
    """Apply a test that compares with ``is``, which an enum member could not otherwise pass."""
    return test(strip_traits(value))


def add_filters(environment: ResourceLimitedEnvironment, more: Mapping[str, Callable[..., Any]]) -> None:
    """Add filters to this Jinja2 environment only, wrapped so that they enforce the render limits."""
    environment.filters = {
        **environment.filters,
        **{name: _wrap_filter_with_limits(environment, name, function) for name, function in more.items()},
    }


def _wrap_filter_with_limits(
    environment: ResourceLimitedEnvironment, name: str, function: Callable[..., Any]
) -> Callable[..., Any]:
    first = count_context_arguments(function)
    check = _CHECKS.get(name)
    limits = _LIMITS.get(name, {})
    checked = bool(check or limits)
    parameters = inspect.signature(function).parameters if checked else ()
    # Some filters are marked only on a wrapper, whose reported signature omits the context.
    names = [name for name in parameters if name not in _CONTEXTS]
    slow, measure, require_data = environment.meter.slow, environment.measure, environment.require_plain_data

    @functools.wraps(function)
    def call_with_limits(*args: Any, **kwargs: Any) -> Any:
        slow()
        for value in args[first:]:
            if not isinstance(value, DATA_TYPES):
                require_data(value)
        for value in kwargs.values():
            require_data(value)
        if name == "format":
            check_printf_size(environment, args[first], kwargs or list(args[first + 1 :]))
        elif checked:
            arguments = dict(zip(names, args[first:], strict=False)) | kwargs
            for parameter, limit in limits.items():
                _check_argument_size(parameter, arguments.get(parameter), limit)
            if check is not None:
                check(environment, arguments)
        return measure(function(*args, **kwargs))

    return call_with_limits


def _wrap_test_with_limits(environment: ResourceLimitedEnvironment, function: Callable[..., Any]) -> Callable[..., Any]:
    slow = environment.meter.slow

    @functools.wraps(function)
    def call_with_limits(*args: Any, **kwargs: Any) -> Any:
        slow()
        return function(*args, **kwargs)

    return call_with_limits


def _check_argument_size(parameter: str, value: Any, limit: int) -> None:
    size: float = 0
    if isinstance(value, (int, float)):
        size = abs(value)
    elif isinstance(value, (str, list)):
        size = len(value)
    if size > limit:
        raise RenderLimitError(f"the filter argument {parameter!r} is larger than {limit}. Pass a smaller value")


_LIMITS: Final[Mapping[str, Mapping[str, int]]] = {
    "batch": {"linecount": 10_000},
    "center": {"width": 1000},
    "groupby": {"attribute": 100},
    "indent": {"width": 1000},
    "join": {"attribute": 100},
    "round": {"precision": 30},
    "slice": {"slices": 1000},
    "sort": {"attribute": 100},
    "striptags": {"value": 200_000},
    "tojson": {"indent": 8},
    "unique": {"attribute": 100},
    # These filters take quadratic time.
    "urlize": {"value": 200_000, "target": 100, "rel": 100, "extra_schemes": 10},
    "wordwrap": {"s": 200_000, "wrapstring": 16},
}
"""The maximum magnitude or length of each filter argument."""


def _check_numeric_string_length(_env: ResourceLimitedEnvironment, arguments: Arguments) -> None:
    if isinstance(arguments.get("value"), str):
        _check_argument_size("value", arguments["value"], 400)


def _check_sum_is_numeric(_env: ResourceLimitedEnvironment, arguments: Arguments) -> None:
    # Summing lists would take quadratic time.
    if not isinstance(arguments.get("start", 0), (int, float, TypedText)):
        raise RenderLimitError("only numbers can be summed with the sum filter")


def _check_indent_output_size(env: ResourceLimitedEnvironment, arguments: Arguments) -> None:
    width = arguments.get("width", 4)
    text = arguments.get("s")
    if not isinstance(text, str):
        return
    indent_chars = 0
    if isinstance(width, str):
        indent_chars = len(width)
    elif isinstance(width, int):
        indent_chars = max(width, 0)
    env.meter.reserve_output_size(len(text) + (text.count("\n") + 1) * indent_chars)


def _check_replace_output_size(env: ResourceLimitedEnvironment, arguments: Arguments) -> None:
    text, old, new, count = (arguments.get(name) for name in ("s", "old", "new", "count"))
    if isinstance(text, str) and isinstance(old, str) and isinstance(new, str):
        check_replace_size(env, text, old, new, count if isinstance(count, int) else None)


def _check_join_output_size(env: ResourceLimitedEnvironment, arguments: Arguments) -> None:
    value, separator = arguments.get("value"), arguments.get("d", "")
    if isinstance(value, (str, list, tuple, dict, range)):
        check_join_size(env, separator if isinstance(separator, str) else str(separator), value)


_CHECKS: Final[Mapping[str, Callable[[ResourceLimitedEnvironment, Arguments], None]]] = {
    "float": _check_numeric_string_length,
    "indent": _check_indent_output_size,
    "int": _check_numeric_string_length,
    "join": _check_join_output_size,
    "replace": _check_replace_output_size,
    "sum": _check_sum_is_numeric,
}
