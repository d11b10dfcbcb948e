"""The attributes of dates, times, durations and decimals that templates may use, such as ``paid_at.year``.

A date without a recorded or declared type is a plain ISO 8601 string, which has only ``DATE_ATTRIBUTES``.
"""

from collections.abc import Callable
from datetime import date, datetime, time
from decimal import Decimal
from functools import partial
from typing import Any, Final

from outbox_mail.mail.templates.data.typed_values import MAX_DATE_FORMAT_CHARS, TypedText, unwrap_value, wrap_result
from outbox_mail.mail.templates.jinja.allowlist import FilterValueError, SizeCheckedStringMethod
from outbox_mail.mail.templates.render_limits import RenderLimitError

DATE_FILTERS: Final = frozenset({"date", "time", "datetime"})
"""The filters that take a format and a time zone."""
DATE_ATTRIBUTES: Final = frozenset({"strftime", "year", "month", "day", "hour", "minute", "second"})
_VALUE_ATTRIBUTES: Final = DATE_ATTRIBUTES | frozenset(
    """
    date isocalendar isoformat isoweekday microsecond replace time timestamp toordinal tzname utcoffset weekday
    days microseconds seconds total_seconds
    copy_abs is_signed is_zero normalize quantize to_integral_value
    """.split()  # noqa: SIM905 - twenty quoted words are hard to read
)


def read_value_attribute(text: TypedText, attribute: str, replace_text: Callable[..., str]) -> object:
    """Return an attribute of the value that ``text`` represents, or None if templates cannot use one of that name.

    ``replace_text`` is the string's own ``replace`` method, which shares its name with a method of dates.
    """
    value = unwrap_value(text)
    if attribute not in _VALUE_ATTRIBUTES or not hasattr(value, attribute):
        return None
    found = getattr(value, attribute)
    if not callable(found):
        return found
    if attribute == "strftime":
        return SizeCheckedStringMethod(partial(_call_strftime, value))
    if attribute == "quantize":
        return SizeCheckedStringMethod(partial(_quantize, value))
    if attribute == "replace":
        return SizeCheckedStringMethod(partial(_replace, value, replace_text))
    return SizeCheckedStringMethod(partial(_call_method, found))


def _call_method(method: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    return wrap_result(method(*args, **kwargs))


def _quantize(value: Decimal, exp: object, rounding: str | None = None) -> Any:
    # Templates have no Decimal literal, so "0.01" and 0.01 stand for one.
    if not isinstance(exp, (str, int, float)):
        raise TypeError("the exponent must be a number")
    return wrap_result(value.quantize(Decimal(str(exp)), rounding))


def _replace(value: Any, replace_text: Callable[..., str], /, *args: Any, **fields: Any) -> Any:
    if args and isinstance(args[0], str):
        return replace_text(*args, **fields)
    return wrap_result(value.replace(*args, **fields))


def read_date_attribute(text: str, attribute: str) -> object:
    """Return an attribute, such as ``year`` or ``strftime``, of the ISO 8601 date in ``text``.

    ``attribute`` must be in ``DATE_ATTRIBUTES``. A field such as ``year`` is None if the text is not a date.
    """
    if attribute == "strftime":
        return SizeCheckedStringMethod(partial(_format_date, text))
    return getattr(_parse_date(text), attribute, None)


def _format_date(text: str, pattern: str) -> str:
    moment = _parse_date(text)
    if moment is None:
        raise FilterValueError("strftime: the value must be an ISO 8601 date, such as 2026-07-01", text)
    return _call_strftime(moment, pattern)


def _call_strftime(moment: date | time, pattern: str) -> str:
    if len(pattern) > MAX_DATE_FORMAT_CHARS:
        raise RenderLimitError(f"the strftime format is longer than {MAX_DATE_FORMAT_CHARS} characters")
    return moment.strftime(pattern)


def _parse_date(text: str) -> datetime | None:
    try:
        return datetime.fromisoformat(text) if len(text) < 50 else None
    except ValueError:
        return None
