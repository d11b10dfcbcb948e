"""A Jinja2 sandbox that restricts attribute access and resource use in untrusted templates."""

from __future__ import annotations

import re
import types
from collections.abc import Callable, ItemsView, Iterable, Iterator, KeysView, Mapping, ValuesView
from functools import lru_cache, partial
from string import Formatter
from typing import Any, Final

from jinja2 import nodes
from jinja2.exceptions import TemplateRuntimeError
from jinja2.lexer import TOKEN_FLOAT, Lexer, Token
from jinja2.runtime import BlockReference, Context, LoopContext, Macro, Undefined
from jinja2.sandbox import ImmutableSandboxedEnvironment, SandboxedEscapeFormatter, SandboxedFormatter
from jinja2.utils import Cycler, Joiner
from markupsafe import Markup, escape

from outbox_mail.mail.templates.data.printf import format_printf, replace_none
from outbox_mail.mail.templates.data.typed_values import TypedText
from outbox_mail.mail.templates.data.untyped_numbers import mark_joined_digits
from outbox_mail.mail.templates.jinja.allowlist import (
    DATA_TYPES,
    NamedUndefined,
    OpaqueNamespace,
    SizeCheckedStringMethod,
    TemplateHookFunction,
    is_attribute_allowed,
)
from outbox_mail.mail.templates.jinja.codegen import ResourceLimitedCodeGenerator
from outbox_mail.mail.templates.jinja.date_attributes import DATE_ATTRIBUTES, read_date_attribute, read_value_attribute
from outbox_mail.mail.templates.jinja.gettext_functions import GettextFunction
from outbox_mail.mail.templates.names import resolve_include_name
from outbox_mail.mail.templates.render_limits import RenderCostMeter, RenderLimitError, RenderLimits

_PLAIN: Final = frozenset({int, float, bool, type(None)})
_LAZY: Final = (Iterator, ItemsView, KeysView, ValuesView)
_ITERATED: Final = (Cycler, LoopContext, Undefined)
_CALLABLE: Final = (
    Macro,
    BlockReference,
    LoopContext,
    Joiner,
    Undefined,
    SizeCheckedStringMethod,
    GettextFunction,
    TemplateHookFunction,
)
_EXTENSIONS: Final = ("jinja2.ext.i18n", "jinja2.ext.do", "jinja2.ext.loopcontrols")
_IMPLICIT: Final = frozenset({"_loop_vars", "_block_vars", "caller"})
_PADDING: Final = frozenset({"center", "ljust", "rjust", "zfill"})
_MAX_PADDING: Final = 1000
_MAX_INT_BITS: Final = 13_000
"""The maximum integer size in bits, which is roughly Python's limit for converting an integer to a string."""
# Captures a format's width and precision, which determine the output size.
_PRINTF: Final = re.compile(r"%(?:\([^)]{0,100}\))?[-+ #0]*(\*|\d+)?(?:\.(\*|\d+))?")
_LONG_NUMBER: Final = re.compile(r"\d{4,}")

_FLOAT_TEXT: Final = "float_text"


class _ThreadSafeLexer(Lexer):
    """Converts float literals with ``float()``.

    Jinja2 uses ``ast.literal_eval()``, which can raise ``SystemError`` on Python 3.11.7 if another thread is parsing
    Python source.
    """

    def wrap(
        self, stream: Iterable[tuple[int, str, str]], name: str | None = None, filename: str | None = None
    ) -> Iterator[Token]:
        """Convert the values of the raw tokens in ``stream``."""
        # Jinja2 leaves tokens of an unknown type unchanged.
        renamed = ((line, _FLOAT_TEXT if kind == TOKEN_FLOAT else kind, text) for line, kind, text in stream)
        for token in super().wrap(renamed, name, filename):
            yield Token(token.lineno, TOKEN_FLOAT, float(token.value)) if token.type == _FLOAT_TEXT else token  # type: ignore[arg-type]


def _count_printf_fields(template: str) -> int:
    fields = 0
    for match in _PRINTF.finditer(template):
        fields += 1
        for number in match.groups():
            if number is not None and (number == "*" or len(number) > 3):
                raise RenderLimitError(
                    "a format field is wider than 999 characters. Reduce the width or precision in the format string"
                )
    return fields


_count_printf_fields_cached: Final = lru_cache(maxsize=256)(_count_printf_fields)


def _is_text_beside_none(left: Any, right: Any) -> bool:
    if left is None:
        left, right = right, left
    return right is None and isinstance(left, str) and not isinstance(left, TypedText)


_STYLE: Final = re.compile(r"<style\b[^<>]*>.*?(?:</style|\Z)", re.IGNORECASE | re.DOTALL)
_ID_IN_BRACES: Final = re.compile(r"\{(?=#-?\w)")


def _escape_css_id_selectors(style: re.Match[str]) -> str:
    """Insert a space into ``{#`` in minified CSS (``@media{#logo{…}}``), which Jinja2 would read as a comment.

    An occurrence followed by ``#}`` in the same style element is left unchanged.
    """
    ended = style[0].rfind("#}") + 1
    return style[0][:ended] + _ID_IN_BRACES.sub("{ ", style[0][ended:])


class ResourceLimitedEnvironment(ImmutableSandboxedEnvironment):
    """A sandboxed Jinja2 environment that limits the CPU time, work and output size of templates.

    Environments created with ``overlay()`` share the same ``RenderCostMeter``.
    """

    code_generator_class = ResourceLimitedCodeGenerator
    intercepted_binops = frozenset({"+", "*", "**", "%"})
    newstyle_gettext = True
    find_translation: Callable[[str, int | None], str | None]
    """Looks up a message id and count in the catalogues. Set on the overlay for each template and locale."""
    report_markup: Callable[[str], None]
    """Receives safe HTML that is not in any template file. Also set on the overlay."""

    def __init__(self, limits: RenderLimits, **options: Any) -> None:
        # Constant folding is disabled, because it would bypass the meter.
        self.meter = RenderCostMeter(limits)
        self.meter_output = self.meter.build_output_size_checker(self._check_output_value)
        self.as_html = self.meter.build_html_escaper(self.meter_output)
        self.escaped = self.meter.escaped
        super().__init__(
            undefined=NamedUndefined, optimized=False, finalize=self.meter_output, extensions=_EXTENSIONS, **options
        )
        self.tick = self.meter.tick
        self.slow = self.meter.slow
        # Compiled templates call concat to join macro and block output. Set via __dict__ because it is typed as a
        # method.
        self.__dict__["concat"] = self.meter.join_output
        self.globals = {
            "cycler": Cycler,
            "dict": dict,
            "joiner": Joiner,
            "namespace": OpaqueNamespace,
            "range": self._build_limited_range,
        }
        self._functions = tuple(self.globals.values())

    @property
    def lexer(self) -> _ThreadSafeLexer:
        """A lexer for the current options, which a template hook may change."""
        return _ThreadSafeLexer(self)

    def preprocess(self, source: str, name: str | None = None, filename: str | None = None) -> str:
        """Return the template source with a space inserted into ``{#`` in CSS, which Jinja2 would read as a comment."""
        return super().preprocess(_STYLE.sub(_escape_css_id_selectors, source), name, filename)

    def join_path(self, template: Any, parent: str) -> Any:
        """Return the name under which to load a file that the ``parent`` template includes or extends."""
        return resolve_include_name(template, parent) if isinstance(template, str) else template

    def make_globals(self, d: Mapping[str, Any] | None) -> dict[str, Any]:
        """Return a file's globals as a dict, because Jinja2's ``ChainMap`` is slow to copy for each include."""
        return {**self.globals, **(d or {})}

    # Limits on output and intermediate values.

    def _check_output_value(self, value: Any) -> Any:
        if type(value) not in _PLAIN:
            self.require_plain_data(value)
            if not isinstance(value, Undefined):
                self.meter.count_value_size(value)
        return value

    @staticmethod
    def require_plain_data(value: Any) -> None:
        """Raise ``TemplateRuntimeError`` if the value is not plain data, such as a string, number or list."""
        if not isinstance(value, DATA_TYPES):
            raise TemplateRuntimeError(
                f"an object of type {type(value).__name__} cannot be rendered as text. "
                "If it is a function or method, add parentheses to call it"
            )

    def measure(self, value: Any) -> Any:
        """Check the size of a value against the render limits and return the value. Iterators are returned as lists."""
        kind = type(value)
        if kind is str or kind is Markup:
            self.meter.reserve_output_size(len(value))
        elif kind in _PLAIN:
            if kind is int and value.bit_length() > _MAX_INT_BITS:
                raise RenderLimitError(
                    "the template creates a number that is too large. Use smaller numbers in the calculation"
                )
        elif isinstance(value, (list, tuple, dict)):
            self.meter.count_value_size(value)
        elif isinstance(value, _LAZY) and not isinstance(value, _ITERATED):
            items = list(value)
            self.meter.count_value_size(items)
            return items
        return value

    def concatenate(self, escapes: bool, parts: tuple[Any, ...]) -> str:
        """Join the operands of the ``~`` operator into one string, checking its size first.

        If autoescaping is on and any operand is marked as safe HTML, the remaining operands are escaped.
        """
        texts = [part if isinstance(part, str) else str(self.meter_output(part)) for part in parts]
        self.meter.reserve_output_size(sum(map(len, texts)))
        if escapes and any(isinstance(part, Markup) for part in parts):
            return Markup("").join(map(escape, texts))
        return "".join(texts)

    def call_binop(self, context: Context, operator: str, left: Any, right: Any) -> Any:
        """Evaluate ``+``, ``*``, ``**`` or ``%``, first checking that the result will not be too large."""
        self.tick()
        if operator == "+":
            if _is_text_beside_none(left, right):
                left, right = replace_none(left), replace_none(right)
            if isinstance(left, (str, list, tuple)) and isinstance(right, (str, list, tuple)):
                self.meter.reserve_output_size(len(left) + len(right))
        elif operator == "*":
            self._check_multiplication_size(left, right)
        elif operator == "**":
            self.slow()
            if isinstance(left, int) and isinstance(right, int) and left.bit_length() * right > _MAX_INT_BITS:
                raise RenderLimitError(
                    "the template creates a number that is too large. Use a smaller base or exponent"
                )
        elif isinstance(left, str) and not isinstance(left, TypedText):
            self.check_printf_size(left, right)
            return self.measure(format_printf(left, right))
        result = self.measure(super().call_binop(context, operator, left, right))
        return mark_joined_digits(operator, left, right, result)

    def _check_multiplication_size(self, left: Any, right: Any) -> None:
        if isinstance(left, TypedText) or isinstance(right, TypedText):
            return  # The value is multiplied, and its text is not repeated.
        for value, count in ((left, right), (right, left)):
            if isinstance(value, (str, list, tuple)) and isinstance(count, int):
                self.meter.reserve_output_size(len(value) * max(count, 0))
                return
        if isinstance(left, int) and isinstance(right, int) and left.bit_length() + right.bit_length() > _MAX_INT_BITS:
            raise RenderLimitError("the template creates a number that is too large. Multiply smaller numbers")

    def check_printf_size(self, template: Any, values: Any) -> None:
        """Raise ``RenderLimitError`` if the result of ``template % values`` would be too large."""
        if not isinstance(template, str):
            return
        fields = _count_printf_fields_cached(template) if len(template) < 100 else _count_printf_fields(template)
        if not isinstance(values, list) or any(type(value) not in _PLAIN for value in values):
            self.meter.count_value_size(values)
        if isinstance(values, Mapping):
            # Many fields may reference the same value.
            self.meter.reserve_output_size(
                fields * sum(len(value) for value in values.values() if hasattr(value, "__len__"))
            )

    def _build_limited_range(self, *bounds: int) -> range:
        numbers = range(*bounds)
        if len(numbers) > self.meter.limits.items:
            raise RenderLimitError(
                f"the template creates a range of more than {self.meter.limits.items} numbers. Use a shorter range"
            )
        return numbers

    # Attribute access and calls.

    def getattr(self, obj: Any, attribute: str) -> Any:
        """Evaluate ``obj.attribute``. For a JSON object, a key takes precedence over a method of the same name."""
        # The name and value of an enum member, which are instance attributes, take precedence over both.
        if isinstance(obj, dict) and attribute in obj and attribute not in getattr(obj, "__dict__", ()):
            return obj[attribute]
        if attribute in DATE_ATTRIBUTES or isinstance(obj, TypedText):
            return self.getmethod(obj, attribute)
        return super().getattr(obj, attribute)

    def getmethod(self, obj: Any, attribute: str) -> Any:
        """Look up ``obj.attribute`` for a method call."""
        if isinstance(obj, TypedText):
            found = read_value_attribute(obj, attribute, partial(self._replace_within_limits, obj.replace))
            if found is not None:
                return found
        if attribute in DATE_ATTRIBUTES and isinstance(obj, str):
            found = read_date_attribute(obj, attribute)
            if found is not None:
                return found
        return super().getattr(obj, attribute)

    def bind_gettext(self, function: object, is_html: bool, is_formatted_later: bool) -> object:
        """Return a gettext function with the escaping and formatting options that one call in a template needs.

        Any other object, such as a macro or parameter that shadows a gettext function, is returned unchanged.
        """
        if not isinstance(function, GettextFunction):
            return function
        is_new = self.newstyle_gettext
        return GettextFunction(function.arguments, is_html and is_new, is_formatted_later or not is_new)

    def getitem(self, obj: Any, argument: Any) -> Any:
        """Evaluate ``obj[argument]`` and count the lookup against the render limits."""
        self.slow()
        if isinstance(obj, TypedText) and isinstance(argument, str):
            return self.getmethod(obj, argument)  # As in groupby("paid_at.year").
        return super().getitem(obj, argument)

    def is_safe_attribute(self, obj: Any, attr: str, value: Any) -> bool:  # noqa: ARG002 - as Jinja2 calls it
        """Return whether templates may access the attribute. Only allowlisted attributes may be accessed."""
        return is_attribute_allowed(obj, attr)

    def is_safe_callable(self, obj: Any) -> bool:
        """Return whether templates may call the object.

        Only macros, blocks, allowlisted methods and the environment's global functions may be called.
        """
        if isinstance(obj, _CALLABLE) or any(obj is function for function in self._functions):
            return True
        if isinstance(obj, (types.BuiltinMethodType, types.MethodType)):
            return is_attribute_allowed(obj.__self__, obj.__name__)
        return False

    def call(self, context: Context, obj: Any, /, *args: Any, **kwargs: Any) -> Any:
        """Call a function or macro from a template, and check the size of the result against the render limits."""
        self.slow()
        if isinstance(obj, Macro):
            # A macro can collect its extra arguments into a list, so measure them like one.
            if obj.catch_varargs:
                self.meter.count_value_size(args)
            if obj.catch_kwargs:
                self.meter.count_value_size([value for name, value in kwargs.items() if name not in _IMPLICIT])
        return self.measure(super().call(context, obj, *args, **kwargs))

    def _generate(self, source: nodes.Template, *args: Any, **kwargs: Any) -> str:
        if sum(1 for _ in source.find_all(nodes.Node)) > self.meter.limits.nodes:
            raise RenderLimitError(
                "the template is too complex. "
                f"It has more than {self.meter.limits.nodes} names, operators, calls and tags. "
                "Split it into smaller included files"
            )
        return super()._generate(source, *args, **kwargs)

    def _load_template(self, name: str, globals: Any) -> Any:  # noqa: A002 - as Jinja2 calls it
        # Every lookup of a missing file hits the disk.
        self.slow()
        return super()._load_template(name, globals)

    # String methods whose output can be much larger than their input.

    def wrap_str_format(self, value: Any) -> Callable[..., str] | None:
        """Wrap a string method that can produce huge output, such as ``replace``, so that its size is checked.

        Returns None if ``value`` is not such a method.
        """
        if not isinstance(value, (types.BuiltinMethodType, types.MethodType)) or not isinstance(value.__self__, str):
            return None
        name = value.__name__
        if name in _PADDING:
            return SizeCheckedStringMethod(partial(self._pad_within_limits, value))
        if name == "replace":
            return SizeCheckedStringMethod(partial(self._replace_within_limits, value))
        if name == "join":
            return SizeCheckedStringMethod(partial(self._join_within_limits, value))
        if name == "format":
            return SizeCheckedStringMethod(partial(self._format_within_limits, value.__self__))
        return None

    @staticmethod
    def _pad_within_limits(method: Callable[..., str], width: int, *fill: str) -> str:
        if width > _MAX_PADDING:
            raise RenderLimitError(
                f"the template pads a string to more than {_MAX_PADDING} characters. Use a smaller width"
            )
        return method(width, *fill)

    def _replace_within_limits(self, method: Any, old: str, new: str, count: int = -1) -> str:
        new = replace_none(new)
        self.check_replace_size(method.__self__, old, new, count)
        replaced: str = method(old, new, count)
        return replaced

    def check_replace_size(self, text: str, old: str, new: str, count: int | None) -> None:
        """Raise ``RenderLimitError`` if the result of ``text.replace(old, new, count)`` would be too large."""
        found = text.count(old)
        if count is not None and count >= 0:
            found = min(found, count)
        self.meter.reserve_output_size(len(text) + found * len(new))

    def _join_within_limits(self, method: Any, values: Iterable[Any]) -> str:
        self.check_join_size(method.__self__, values)
        joined: str = method(map(replace_none, values))
        return joined

    def check_join_size(self, separator: str, values: Any) -> None:
        """Raise ``RenderLimitError`` if the result of ``separator.join(values)`` would be too large."""
        self.meter.reserve_output_size(len(separator) * len(values))
        self.meter.count_value_size(values)

    def _format_within_limits(self, template: str, /, *args: Any, **kwargs: Any) -> str:
        formatter: _BoundedEscapeFormatter | _BoundedFormatter
        if isinstance(template, Markup):
            formatter = _BoundedEscapeFormatter(self, escape=template.escape)
        else:
            formatter = _BoundedFormatter(self)
        formatter.bounds = self
        text = formatter.vformat(template, args, kwargs)
        if isinstance(template, Markup):
            return Markup(text)  # noqa: S704 - the formatter escaped the values
        return text


class _SizeCheckingFormatter(Formatter):
    """A string formatter that counts the length of each formatted field against the render limits."""

    bounds: ResourceLimitedEnvironment

    def format_field(self, value: Any, format_spec: str) -> Any:
        """Format one replacement field and count its length against the render limits."""
        if _LONG_NUMBER.search(format_spec):
            raise RenderLimitError(
                "a format field is wider than 999 characters. Reduce the width or precision in the format string"
            )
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
