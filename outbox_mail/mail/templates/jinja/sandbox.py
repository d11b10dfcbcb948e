"""A Jinja2 sandbox that restricts attribute access and resource use in untrusted templates."""

import re
import types
from collections.abc import Callable, ItemsView, Iterator, KeysView, ValuesView
from functools import partial
from typing import Any, Final

from jinja2.exceptions import TemplateRuntimeError
from jinja2.runtime import BlockReference, Context, LoopContext, Macro, Undefined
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
from outbox_mail.mail.templates.jinja.date_attributes import DATE_ATTRIBUTES, read_date_attribute, read_value_attribute
from outbox_mail.mail.templates.jinja.gettext_functions import GettextFunction
from outbox_mail.mail.templates.jinja.internals import MeteredEnvironment
from outbox_mail.mail.templates.jinja.string_limits import check_printf_size, replace_within_limits, wrap_string_method
from outbox_mail.mail.templates.names import resolve_include_name
from outbox_mail.mail.templates.render_limits import SCALAR_TYPES, RenderCostMeter, RenderLimitError, RenderLimits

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
_MAX_INT_BITS: Final = 13_000
"""The maximum integer size in bits, which is roughly Python's limit for converting an integer to a string."""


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


class ResourceLimitedEnvironment(MeteredEnvironment):
    """A sandboxed Jinja2 environment that limits the CPU time, work and output size of templates.

    Environments created with ``overlay()`` share the same ``RenderCostMeter``.
    """

    intercepted_binops = frozenset({"+", "*", "**", "%"})
    newstyle_gettext = True
    find_translation: Callable[[str, int | None], str | None]
    """Looks up a message id and count in the catalogues. Set on the overlay for each template and locale."""
    report_markup: Callable[[str], None]
    """Receives safe HTML that is not in any template file. Also set on the overlay."""

    def __init__(self, limits: RenderLimits, **options: Any) -> None:
        meter = RenderCostMeter(limits)
        meter_output = meter.build_output_size_checker(self._check_output_value)
        super().__init__(meter, meter_output, undefined=NamedUndefined, extensions=_EXTENSIONS, **options)
        self.globals = {
            "cycler": Cycler,
            "dict": dict,
            "joiner": Joiner,
            "namespace": OpaqueNamespace,
            "range": self._build_limited_range,
        }
        self._functions = tuple(self.globals.values())

    def preprocess(self, source: str, name: str | None = None, filename: str | None = None) -> str:
        """Return the template source with a space inserted into ``{#`` in CSS, which Jinja2 would read as a comment."""
        return super().preprocess(_STYLE.sub(_escape_css_id_selectors, source), name, filename)

    def join_path(self, template: Any, parent: str) -> Any:
        """Return the name under which to load a file that the ``parent`` template includes or extends."""
        return resolve_include_name(template, parent) if isinstance(template, str) else template

    # Limits on output and intermediate values.

    def _check_output_value(self, value: Any) -> Any:
        if type(value) not in SCALAR_TYPES:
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
        elif kind in SCALAR_TYPES:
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
            check_printf_size(self, left, right)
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
            found = read_value_attribute(obj, attribute, partial(replace_within_limits, self, obj.replace))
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

    def wrap_str_format(self, value: Any) -> Callable[..., str] | None:
        """Return a replacement for a string method whose size must be checked. Jinja2 calls this for each attribute."""
        return wrap_string_method(self, value)
