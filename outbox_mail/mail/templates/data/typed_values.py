"""Strings that also behave as the decimal, date, time or duration that they represent.

A parameter is stored as JSON text, and templates and custom filters may treat it as a string: ``paid_at[:10]``,
``"$" + price``. They may also calculate with it: ``2 * price``, ``due - today``. These classes support both.

This module needs neither Jinja2 nor a database.
"""

import math
import numbers
import operator
import re
from collections.abc import Callable
from contextlib import suppress
from datetime import date, datetime, time, timedelta, tzinfo
from decimal import Decimal
from typing import Any, Final, Self

from outbox_mail.outbox.write.json_scalars import to_json_scalar

VALUE_TYPES: Final = (Decimal, date, time, timedelta)
"""The types that reach a template as ``TypedText``. A ``datetime`` is a ``date``."""

PLAIN_NUMBER: Final = re.compile(r"-?\d{1,100}(?:\.\d{1,100})?", re.ASCII)
"""A number in the notation in which decimals are stored."""

MAX_DATE_FORMAT_CHARS: Final = 200

_MAX_DIGITS: Final = 100
"""The limit on a decimal's digits and exponent. Converting ``1E+999999999`` to an integer would take hours."""

# A format that only pads or aligns, or that asks for a string.
_TEXT_FORMAT: Final = re.compile(r"(?:.?[<>^]\d*|[1-9]\d*)?|.*s", re.DOTALL)

_Operation = Callable[[Any, Any], Any]


def wrap_value(text: str, value: Decimal | datetime | date | time | timedelta) -> str:
    """Return a string that equals ``text``, the stored form of ``value``, and that also behaves as ``value``.

    A decimal that is too large to calculate with safely stays a plain string.
    """
    if not isinstance(value, Decimal):
        return TypedText(text, value)
    if _is_within_limits(value):
        return DecimalText(text, value)
    return text


def convert_scalar(value: Any) -> Any:
    """Return a Python value as a template would see it after it was stored.

    Raises ``TypeError`` if the value cannot be stored.
    """
    stored = to_json_scalar(value)
    if isinstance(value, VALUE_TYPES):
        return wrap_value(str(stored), value)
    return stored


def wrap_result(result: Any) -> Any:
    """Return a calculated decimal, date, time or duration as ``TypedText``, and any other value unchanged.

    Raises ``OverflowError`` if a decimal is too large.
    """
    if not isinstance(result, VALUE_TYPES):
        return result
    if isinstance(result, Decimal) and not _is_within_limits(result):
        raise OverflowError("the decimal is too large")
    return convert_scalar(result)


def unwrap_value(value: Any) -> Any:
    """Return the value that a ``TypedText`` represents, and any other value unchanged."""
    if isinstance(value, TypedText):
        return value._value  # noqa: SLF001 - the underscore hides it from templates
    return value


def _is_within_limits(value: Decimal) -> bool:
    return value.is_finite() and abs(value.adjusted()) <= _MAX_DIGITS and len(value.as_tuple().digits) <= _MAX_DIGITS


def _apply(operation: _Operation, left: Any, right: Any) -> Any:
    """Apply an operator to the values of two operands. A float beside a decimal is read as it is written."""
    left, right = unwrap_value(left), unwrap_value(right)
    if isinstance(left, Decimal) and isinstance(right, float):
        right = Decimal(repr(right))
    elif isinstance(left, float) and isinstance(right, Decimal):
        left = Decimal(repr(left))
    return operation(left, right)


def _calculate(operation: _Operation, left: Any, right: Any) -> Any:
    try:
        return wrap_result(_apply(operation, left, right))
    except TypeError:
        if operation is not operator.add or not isinstance(left, str) or not isinstance(right, str):
            raise
    return _strip_type(left) + _strip_type(right)


def _raise_to_power(base: Any, exponent: Any) -> Any:
    # The running time grows steeply with the length of an operand.
    if any(isinstance(operand, int) and abs(operand) > 10**_MAX_DIGITS for operand in (base, exponent)):
        raise OverflowError("the operand is too large")
    return base**exponent


def _strip_type(text: str) -> str:
    if isinstance(text, TypedText):
        return str(text)
    return text


def _build_operator(operation: _Operation) -> _Operation:
    return lambda self, other: _calculate(operation, self, other)


def _build_reflected_operator(operation: _Operation) -> _Operation:
    return lambda self, other: _calculate(operation, other, self)


def _build_ordering(operation: _Operation) -> _Operation:
    def compare(self: TypedText, other: Any) -> Any:
        if not isinstance(other, str):
            return _apply(operation, self, other)
        if isinstance(self, DecimalText) and PLAIN_NUMBER.fullmatch(other):
            return _apply(operation, self, Decimal(other))
        with suppress(TypeError):
            return _apply(operation, self, other)
        # ISO 8601 text also orders what Python cannot, such as a date and a datetime.
        return operation(str(self), str(other))

    return compare


class UtcWithDisplayZone(tzinfo):
    """Behaves as ``datetime.UTC``, and holds the zone in which the date and time filters print the value by default.

    A datetime keeps its ``tzinfo`` through arithmetic and ``replace()``, so a calculated value has the zone too.
    """

    def __init__(self, display_zone: tzinfo) -> None:
        self.display_zone = display_zone

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self.display_zone,)

    def utcoffset(self, _value: datetime | None, /) -> timedelta:
        """Return the offset of UTC."""
        return timedelta(0)

    def dst(self, _value: datetime | None, /) -> None:
        """Return None, because UTC has no daylight saving time."""

    def tzname(self, _value: datetime | None, /) -> str:
        """Return the name that ``%Z`` prints."""
        return "UTC"

    def fromutc(self, value: datetime, /) -> datetime:
        """Return the value unchanged, because it is already in UTC."""
        return value


class TypedText(str):
    """The stored text of a value, with the value's operators and attributes as well as those of a string.

    Beside a plain string, it behaves as text. Beside anything else, it behaves as the value.
    """

    __slots__ = ("_value",)
    _value: Any

    def __new__(cls, text: str, value: Any) -> Self:
        """Create a string that equals ``text`` and behaves as ``value``."""
        self = super().__new__(cls, text)
        self._value = value
        return self

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (str(self), self._value)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self._value, name)

    def __eq__(self, other: object) -> bool:
        if isinstance(other, str) and not isinstance(other, TypedText):
            return str(self) == other
        return bool(_apply(operator.eq, self, other))

    def __ne__(self, other: object) -> bool:
        return not self == other

    # The keys of a JSON object are text, so a lookup must find the text.
    __hash__ = str.__hash__

    def __bool__(self) -> bool:
        return bool(self._value)

    def __format__(self, spec: str) -> str:
        if "%" not in spec or not isinstance(self._value, (date, time)):
            return format(str(self), spec)
        if len(spec) > MAX_DATE_FORMAT_CHARS:
            raise OverflowError("the date format is too long")
        return format(self._value, spec)

    def lower(self) -> Self:
        """Return the text in lowercase. It keeps its value, because Jinja2 lowercases strings to sort them."""
        return type(self)(super().lower(), self._value)

    def __neg__(self) -> Any:
        return wrap_result(-self._value)

    def __pos__(self) -> Any:
        return wrap_result(+self._value)

    def __abs__(self) -> Any:
        return wrap_result(abs(self._value))

    def __rmod__(self, other: Any) -> Any:
        if isinstance(other, str) and not isinstance(other, TypedText):
            return NotImplemented  # The string on the left is a format.
        return _calculate(operator.mod, other, self)

    __lt__ = _build_ordering(operator.lt)
    __le__ = _build_ordering(operator.le)
    __gt__ = _build_ordering(operator.gt)
    __ge__ = _build_ordering(operator.ge)
    __add__ = _build_operator(operator.add)
    __sub__ = _build_operator(operator.sub)
    __mul__ = _build_operator(operator.mul)
    __truediv__ = _build_operator(operator.truediv)
    __floordiv__ = _build_operator(operator.floordiv)
    __mod__ = _build_operator(operator.mod)
    __pow__ = _build_operator(_raise_to_power)
    __radd__ = _build_reflected_operator(operator.add)
    __rsub__ = _build_reflected_operator(operator.sub)
    __rmul__ = _build_reflected_operator(operator.mul)
    __rtruediv__ = _build_reflected_operator(operator.truediv)
    __rfloordiv__ = _build_reflected_operator(operator.floordiv)
    __rpow__ = _build_reflected_operator(_raise_to_power)


class DecimalText(TypedText):
    """The stored text of a ``Decimal``, which can also be rounded, converted and formatted as a number."""

    __slots__ = ()
    _value: Decimal

    def __format__(self, spec: str) -> str:
        if _TEXT_FORMAT.fullmatch(spec):
            return format(str(self), spec)
        return format(self._value, spec)

    def __float__(self) -> float:
        return float(self._value)

    def __int__(self) -> int:
        return int(self._value)

    def __round__(self, digits: int | None = None) -> Any:
        return wrap_result(round(self._value, digits))

    def __floor__(self) -> int:
        return math.floor(self._value)

    def __ceil__(self) -> int:
        return math.ceil(self._value)


numbers.Number.register(DecimalText)


def _build_exact_operator(operation: _Operation) -> _Operation:
    def calculate(self: float, other: Any) -> Any:
        if not isinstance(other, (int, float)):
            return NotImplemented
        return ExactFloat(_apply(operation, Decimal(repr(self)), other))

    return calculate


class ExactFloat(float):
    """A JSON number that is declared as a decimal. It prints as a float, but 0.1 + 0.2 gives exactly 0.3."""

    __slots__ = ()

    __add__ = __radd__ = _build_exact_operator(operator.add)
    __mul__ = __rmul__ = _build_exact_operator(operator.mul)
    __sub__ = _build_exact_operator(operator.sub)
    __truediv__ = _build_exact_operator(operator.truediv)
    __rsub__ = _build_exact_operator(lambda right, left: left - right)
    __rtruediv__ = _build_exact_operator(lambda right, left: left / right)
