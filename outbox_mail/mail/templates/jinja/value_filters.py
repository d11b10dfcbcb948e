"""Adapt Jinja2's built-in filters to None and to the strings that also behave as decimals and dates."""

import functools
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Final

from jinja2 import Environment, pass_environment, pass_eval_context
from jinja2.exceptions import FilterArgumentError
from jinja2.filters import FILTERS, do_default, do_float, do_urlencode, ignore_case, make_attrgetter
from jinja2.nodes import EvalContext
from markupsafe import Markup, escape, soft_str

from outbox_mail.mail.templates.data.printf import format_printf, replace_none
from outbox_mail.mail.templates.data.traits import strip_traits
from outbox_mail.mail.templates.data.typed_values import TypedText, unwrap_value, wrap_result
from outbox_mail.mail.templates.data.untyped_numbers import reject_joined_digits
from outbox_mail.mail.templates.jinja.internals import count_context_arguments

_JINJA_FILTERS: Final[Mapping[str, Any]] = FILTERS
_WORD: Final = re.compile(r"\S+")
_LINE_BREAK: Final = re.compile(r"\r\n?|\n")
# urlize and wordwrap take quadratic time in the length of a word.
_MAX_URLIZED_TEXT_CHARS: Final = 10_000
_MAX_URLIZED_WORD_CHARS: Final = 1000
_MAX_WRAPPED_WORD_CHARS: Final = 2000
_TEXT_FILTERS: Final = (
    "capitalize",
    "center",
    "e",
    "escape",
    "forceescape",
    "indent",
    "lower",
    "nl2br",
    "replace",
    "safe",
    "string",
    "striptags",
    "title",
    "trim",
    "truncate",
    "upper",
    "urlize",
    "wordcount",
    "wordwrap",
)


def build_value_filters() -> dict[str, Callable[..., Any]]:
    """Return the filters that replace or extend Jinja2's own, keyed by name. Their parameters keep Jinja2's names."""
    filters: dict[str, Callable[..., Any]] = {
        **_JINJA_FILTERS,
        "d": _apply_default,
        "default": _apply_default,
        "float": _convert_to_float,
        "format": _format,
        "join": _join,
        "nl2br": _convert_line_breaks,
        "replace": _replace,
        "sum": _sum,
        "tojson": _convert_to_json,
        "unique": _select_unique,
        "urlencode": _urlencode,
        "urlize": _urlize,
        "wordwrap": _wordwrap,
    }
    for name in _TEXT_FILTERS:
        filters[name] = _wrap_text_filter(filters[name])
    return filters


def _wrap_text_filter(function: Callable[..., Any]) -> Callable[..., Any]:
    index = count_context_arguments(function)

    @functools.wraps(function)
    def call_with_text(*args: Any, **kwargs: Any) -> Any:
        value = args[index]
        if value is None or isinstance(value, TypedText):
            args = (*args[:index], str(replace_none(value)), *args[index + 1 :])
        return function(*args, **kwargs)

    return call_with_text


def _get_attributes(environment: Environment, items: Iterable[Any], attribute: str | int | None) -> Iterable[Any]:
    if attribute is None:
        return items
    return map(make_attrgetter(environment, attribute), items)


def _apply_default(value: Any, default_value: Any = "", boolean: bool = False) -> Any:
    # A null flag stays false, as in plain Jinja2.
    if value is None and not isinstance(default_value, bool):
        return default_value
    return do_default(value, default_value, boolean)


def _convert_to_float(value: Any, default: float = 0.0) -> float:
    reject_joined_digits(value)
    return do_float(value, default)


def _format(value: Any, *args: Any, **kwargs: Any) -> str:
    if args and kwargs:
        raise FilterArgumentError("the format filter takes either positional or keyword arguments, but not both")
    return format_printf(soft_str(replace_none(value)), kwargs or args)


@pass_eval_context
def _join(eval_ctx: EvalContext, value: Any, d: Any = "", attribute: str | int | None = None) -> Any:
    items = _get_attributes(eval_ctx.environment, replace_none(value), attribute)
    return _JINJA_FILTERS["join"](eval_ctx, map(replace_none, items), replace_none(d))


@pass_eval_context
def _convert_line_breaks(eval_ctx: EvalContext, value: Any) -> str:
    """Escape the text, and end each of its lines with ``<br>``. Outside HTML, return it unchanged."""
    if not eval_ctx.autoescape:
        return soft_str(value)
    return Markup(_LINE_BREAK.sub("<br>\n", escape(value)))  # noqa: S704 - already escaped


@pass_eval_context
def _replace(eval_ctx: EvalContext, s: str, old: str, new: str | None, count: int | None = None) -> Any:
    return _JINJA_FILTERS["replace"](eval_ctx, s, old, replace_none(new), count)


@pass_environment
def _sum(environment: Environment, iterable: Iterable[Any], attribute: str | int | None = None, start: Any = 0) -> Any:
    items = _get_attributes(environment, iterable, attribute)
    if not isinstance(start, TypedText):
        return sum(items, start)
    # sum() refuses to start with a string.
    return wrap_result(sum(map(unwrap_value, items), unwrap_value(start)))


@pass_environment
def _select_unique(
    environment: Environment, value: Iterable[Any], case_sensitive: bool = False, attribute: str | int | None = None
) -> Iterator[Any]:
    get_key = make_attrgetter(environment, attribute)
    seen: set[Any] = set()
    for item in value:
        # 1.5 and 1.50 are the same value, although their texts have different hashes.
        key = unwrap_value(get_key(item))
        if not case_sensitive:
            key = ignore_case(key)
        if key not in seen:
            seen.add(key)
            yield item


@pass_eval_context
def _convert_to_json(eval_ctx: EvalContext, value: Any, indent: int | None = None) -> Any:
    return _JINJA_FILTERS["tojson"](eval_ctx, _strip_all_traits(value), indent)


def _strip_all_traits(value: Any) -> Any:
    """Return the value without traits, because JSON would show an enum member of ``True`` as 1."""
    value = strip_traits(value)
    if isinstance(value, dict):
        return {key: _strip_all_traits(member) for key, member in value.items()}
    if isinstance(value, (list, tuple)):
        return [_strip_all_traits(item) for item in value]
    return value


def _urlencode(value: Any) -> str:
    if isinstance(value, dict):
        value = value.items()
    if isinstance(value, Iterable) and not isinstance(value, str):
        return do_urlencode([(name, replace_none(item)) for name, item in value])
    return do_urlencode(replace_none(value))


@functools.wraps(_JINJA_FILTERS["urlize"])
def _urlize(eval_ctx: EvalContext, value: Any, *args: Any, **kwargs: Any) -> Any:
    """Apply Jinja2's filter. In a long text, a very long word is escaped without becoming a link."""
    urlize = _JINJA_FILTERS["urlize"]
    if len(str(value)) <= _MAX_URLIZED_TEXT_CHARS:
        return urlize(eval_ctx, value, *args, **kwargs)

    def link(word: re.Match[str]) -> str:
        if len(word[0]) > _MAX_URLIZED_WORD_CHARS:
            return word[0]
        return str(urlize(eval_ctx, Markup(word[0]), *args, **kwargs))  # noqa: S704 - already escaped

    html = _WORD.sub(link, str(escape(value)))
    return Markup(html) if eval_ctx.autoescape else html  # noqa: S704 - already escaped


@functools.wraps(_JINJA_FILTERS["wordwrap"])
def _wordwrap(environment: Environment, s: Any, *args: Any, **kwargs: Any) -> Any:
    """Apply Jinja2's filter, after dividing each very long word into lines."""
    if isinstance(s, str):
        s = _WORD.sub(_divide_long_word, s)
    return _JINJA_FILTERS["wordwrap"](environment, s, *args, **kwargs)


def _divide_long_word(word: re.Match[str]) -> str:
    text, size = word[0], _MAX_WRAPPED_WORD_CHARS
    return "\n".join(text[start : start + size] for start in range(0, len(text), size))
