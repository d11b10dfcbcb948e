"""Filters that format money, numbers, dates and plurals for the recipient's locale.

Formats come from the CLDR data in Babel (https://babel.pocoo.org), and may change when Babel is upgraded.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime, tzinfo
from decimal import Context, Decimal, InvalidOperation
from functools import cache, lru_cache
from typing import Any, Final, Literal, cast
from zoneinfo import ZoneInfo, available_timezones

from babel import Locale, UnknownLocaleError, dates, numbers, units
from jinja2 import Undefined
from jinja2.exceptions import TemplateRuntimeError

from outbox_mail.config.timestamps import parse_timestamp
from outbox_mail.mail.templates.allowlist import FilterValueError
from outbox_mail.mail.templates.names import build_locale_chain
from outbox_mail.mail.templates.placeholders import HIDDEN
from outbox_mail.mail.templates.typed_values import DecimalText, UtcWithDisplayZone, unwrap_value
from outbox_mail.mail.templates.untyped_numbers import reject_joined_digits

logger = logging.getLogger(__name__)

DEFAULT_LOCALE: Final = "en"
"""The default locale, used if neither the message nor the settings specify a locale."""

_NO_CURRENCY: Final = 'a three-letter currency code is required, as in money("TRY")'
_NO_NUMBER: Final = "the value must be a number, such as 1250.50"
_NO_DATE: Final = "the value must be an ISO 8601 date, such as 2026-07-01 or 2026-07-01T09:30:00+03:00"
_MAX_DIGITS: Final = 25
"""The maximum number of digits in a formatted number. It leaves Babel some of Decimal's 28 digits of precision."""
_MAX_WHOLE_DIGITS: Final = 20
"""Below this many digits before the point, rounding to ``_MAX_DIGITS`` cannot change an amount of money."""
_MAX_CHARS: Final = 200
_MIN_INTENDED_AMOUNT: Final = Decimal("1E-8")
"""A smaller amount is assumed to be the residue of a calculation, such as ``0.1 + 0.2 - 0.3``."""
# Implements CLDR's currencySpacing, which Babel omits: an alphabetic currency ("TRY") is spaced from the digits.
_LETTER_DIGIT_BOUNDARY: Final = re.compile(r"(?<=[^\W\d_])(?=\d)|(?<=\d)(?=[^\W\d_])")
_TIME_OF_DAY: Final = re.compile(r"\d\d:\d\d(:\d\d(\.\d{1,6})?)?", re.ASCII)
# A timedelta as we or pydantic store it. Fractional seconds are not displayed.
_DURATION: Final = re.compile(
    r"P(?=.)(?:(?P<year>\d{1,7})Y)?(?:(?P<day>\d{1,9})D)?"
    r"(?:T(?=.)(?:(?P<hour>\d\d?)H)?(?:(?P<minute>\d\d?)M)?(?:(?P<second>\d{1,5})(?:\.\d{1,6})?S)?)?",
    re.ASCII,
)
_FORMATS: Final = frozenset({"short", "medium", "long", "full"})
_PLURALS: Final = frozenset({"zero", "one", "two", "few", "many", "other"})
_Format = Literal["full", "long", "medium", "short"]


@lru_cache(maxsize=1024)
def resolve_locale(locale: str | None, default: str = DEFAULT_LOCALE) -> Locale:
    """Return the Babel locale that best matches a language tag.

    For ``tr-TR``, this tries ``tr-TR``, then ``tr``, and then the default locale.
    """
    return _find_cldr_locale(locale) or _find_cldr_locale(default) or Locale(DEFAULT_LOCALE)


def is_known_locale(locale: str) -> bool:
    """Return whether Babel has formatting data for the locale's language."""
    return _find_cldr_locale(locale) is not None


def _find_cldr_locale(locale: str | None) -> Locale | None:
    for tag in build_locale_chain(locale):
        with suppress(UnknownLocaleError, ValueError):
            return Locale.parse(tag, sep="-")
    return None


class LocaleFilters:
    """Jinja2 filters that format money, numbers and dates for a locale.

    Each filter accepts a ``locale`` argument that overrides the default locale. Filters raise ``FilterValueError``
    for invalid values and ``TemplateRuntimeError`` for missing arguments.
    """

    def __init__(self, default: Locale) -> None:
        self._default = default
        self._has_warned_about_zero = False

    def get_filters(self) -> dict[str, Callable[..., str]]:
        """Return the filters, keyed by the names that templates use. Each also accepts None and a hidden value."""
        filters: dict[str, Callable[..., str]] = {
            "money": self.money,
            "decimal": self.decimal,
            "percent": self.percent,
            "date": self.date,
            "time": self.time,
            "datetime": self.datetime,
            "duration": self.duration,
            "plural": self.plural,
        }
        return {name: _accept_absent_value(function) for name, function in filters.items()}

    def money(self, value: object, currency: object = None, locale: object = None) -> str:
        """Format an amount of money for the locale, as in ``total | money("TRY")``.

        The value may also be an object with ``amount`` and ``currency``.
        """
        if isinstance(value, dict):
            parts: dict[str, object] = value
            value, currency = parts.get("amount"), currency or parts.get("currency", "")
            if value is None and "amount" in parts:
                return ""
        number = _parse_number("money", value)
        if currency is None:
            raise _build_usage_error("money", _NO_CURRENCY)
        if not isinstance(currency, str) or len(currency) != 3 or not currency.isalpha() or not currency.isascii():
            raise _build_value_error("money", _NO_CURRENCY, currency)
        self._warn_if_rounded_to_zero(number, currency.upper())
        formatted = numbers.format_currency(number, currency.upper(), locale=self._select_locale(locale))
        return _LETTER_DIGIT_BOUNDARY.sub("\N{NO-BREAK SPACE}", formatted)

    def _warn_if_rounded_to_zero(self, amount: Decimal, currency: str) -> None:
        # Printing more digits would suit a unit price but not a total, and the filter cannot tell them apart.
        if self._has_warned_about_zero or not _MIN_INTENDED_AMOUNT <= abs(amount) < 1:
            return
        if round(amount, numbers.get_currency_precision(currency)) == 0:
            self._has_warned_about_zero = True
            advice = "The money filter printed a non-zero amount as zero. For a unit price, use decimal(4)"
            logger.warning("template_amount_rounded_to_zero", extra={"advice": advice})

    def decimal(self, value: object, digits: object = None, locale: object = None) -> str:
        """Format a number for the locale. If ``digits`` is given, round it to that many decimal places."""
        number = _parse_number("decimal", value)
        if digits is not None:
            number = round(number, _validate_digits("decimal", digits))
        return numbers.format_decimal(number, locale=self._select_locale(locale), decimal_quantization=False)

    def percent(self, value: object, digits: object = 0, locale: object = None) -> str:
        """Format a fraction as a percentage. For example, ``0.18 | percent`` gives "18%" in English."""
        number = round(_parse_number("percent", value), _validate_digits("percent", digits) + 2)
        return numbers.format_percent(number, locale=self._select_locale(locale), decimal_quantization=False)

    def date(
        self,
        value: object,
        format: object = "medium",  # noqa: A002 - as in Babel
        timezone: object = None,
        locale: object = None,
    ) -> str:
        """Format a date for the locale, as in ``order.date | date("long")``.

        If ``timezone`` is given, the value is first converted to that time zone.
        """
        moment = _parse_datetime("date", value, timezone)
        return dates.format_date(moment, _validate_format("date", format), self._select_locale(locale))

    def time(
        self,
        value: object,
        format: object = "short",  # noqa: A002 - as in Babel
        timezone: object = None,
        locale: object = None,
    ) -> str:
        """Format a time of day for the locale, as in ``slot | time(timezone="Europe/Istanbul")``.

        The value is an ISO 8601 timestamp, or a time without a date such as ``"09:30:00"``.
        """
        if timezone is None and isinstance(value, str) and _TIME_OF_DAY.fullmatch(value):
            value = f"2000-01-01T{value}"
        moment = _parse_datetime("time", value, timezone)
        return dates.format_time(moment, _validate_format("time", format), moment.tzinfo, self._select_locale(locale))

    def datetime(
        self,
        value: object,
        format: object = "medium",  # noqa: A002 - as in Babel
        timezone: object = None,
        locale: object = None,
    ) -> str:
        """Format a date and time for the locale, as in ``paid_at | datetime("long", timezone="Europe/Istanbul")``."""
        moment = _parse_datetime("datetime", value, timezone)
        return dates.format_datetime(
            moment, _validate_format("datetime", format), moment.tzinfo, self._select_locale(locale)
        )

    def duration(self, value: object, locale: object = None) -> str:
        """Format an ISO 8601 duration in words. For example, ``P0DT01H30M00S`` becomes "1 hour 30 minutes"."""
        found = _DURATION.fullmatch(value) if isinstance(value, str) else None
        if found is None:
            raise _build_value_error("duration", "the value must be an ISO 8601 duration, such as P0DT01H30M00S", value)
        selected = self._select_locale(locale)
        parts = [(int(number), unit) for unit, number in found.groupdict("0").items() if int(number)]
        return " ".join(
            [units.format_unit(number, f"duration-{unit}", "long", locale=selected) for number, unit in parts]
            or [units.format_unit(0, "duration-second", "long", locale=selected)]
        )

    def plural(self, value: object, locale: object = None, **forms: object) -> str:
        """Return the plural form that fits a number, as in ``count | plural(one="# item", other="# items")``.

        ``#`` is replaced by the number. If a ``zero`` form is given, it is used for 0 in every language.
        """
        number, selected = _parse_number("plural", value), self._select_locale(locale)
        if forms.keys() - _PLURALS or not isinstance(forms.get("other"), str):
            raise _build_usage_error(
                "plural",
                'the plural forms are invalid. Pass other="…", and optionally zero, one, two, few and many',
            )
        # 1.00 is printed as 1, so it takes the form of 1.
        category = selected.plural_form(number.normalize())
        form = (forms.get("zero") if number == 0 else None) or forms.get(category) or forms["other"]
        if not isinstance(form, str) or len(form) > 10 * _MAX_CHARS:
            raise _build_value_error(
                "plural", f"each plural form must be a string of at most {10 * _MAX_CHARS} characters", form
            )
        return form.replace("#", numbers.format_decimal(number, locale=selected, decimal_quantization=False))

    def _select_locale(self, locale: object) -> Locale:
        if locale is None:
            return self._default
        if not isinstance(locale, str) or not build_locale_chain(locale):
            raise _build_value_error("locale", "the value must be a language tag, such as tr-TR", locale)
        return resolve_locale(locale, str(self._default).replace("_", "-"))


def _accept_absent_value(function: Callable[..., str]) -> Callable[..., str]:
    def format_if_present(value: object, /, *args: Any, **kwargs: Any) -> str:
        if value is None:
            return ""
        if value == HIDDEN:
            return HIDDEN
        return function(value, *args, **kwargs)

    return format_if_present


def _build_usage_error(name: str, problem: str) -> TemplateRuntimeError:
    # Avoid single quotes in ``problem``: quoted text is assumed to be a value, which suppresses the message.
    return TemplateRuntimeError(f"{name}: {problem}")


def _build_value_error(name: str, problem: str, given: object) -> FilterValueError:
    if isinstance(given, Undefined):
        str(given)  # Raises the error that names the undefined variable.
    return FilterValueError(f"{name}: {problem}", given)


def _parse_number(name: str, value: object) -> Decimal:
    """Convert a number or numeric string to ``Decimal``, or raise ``FilterValueError`` if it is invalid."""
    if isinstance(value, bool) or not isinstance(value, (str, int, float)):
        raise _build_value_error(name, _NO_NUMBER, value)
    text = str(value)
    if len(text) > _MAX_CHARS:
        raise _build_value_error(name, _NO_NUMBER, value)
    reject_joined_digits(value)
    try:
        number = Decimal(text.strip())
    except InvalidOperation:
        raise _build_value_error(name, _NO_NUMBER, value) from None
    if isinstance(value, DecimalText) and number.adjusted() < _MAX_WHOLE_DIGITS:
        # A quotient such as 10 / 3 has 28 digits.
        number = Context(prec=_MAX_DIGITS).create_decimal(number)
    if not number.is_finite() or abs(number.adjusted()) > _MAX_DIGITS or len(number.as_tuple().digits) > _MAX_DIGITS:
        raise _build_value_error(
            name, f"the value has more than {_MAX_DIGITS} digits, which is too many to format", value
        )
    return number


def _validate_digits(name: str, value: object) -> int:
    if isinstance(value, bool) or not isinstance(value, int) or not 0 <= value <= 20:
        raise _build_value_error(name, "digits must be an integer from 0 to 20", value)
    return value


def _validate_format(name: str, value: object) -> _Format:
    if value not in _FORMATS:
        raise _build_value_error(name, f"format must be one of {', '.join(sorted(_FORMATS))}", value)
    return cast("_Format", value)


def _parse_datetime(name: str, value: object, timezone: object) -> datetime:
    zone = _get_display_zone(value) if timezone is None else _load_timezone(name, timezone)
    try:
        if not isinstance(value, str) or len(value) > _MAX_CHARS:
            raise ValueError  # noqa: TRY301 - shares the error handling below
        moment = parse_timestamp(value.strip())
        moment = moment if moment.tzinfo else moment.replace(tzinfo=UTC)
        # Without a time zone, keep the producer's offset.
        return moment.astimezone(zone) if zone else moment
    except (ValueError, OverflowError):
        raise _build_value_error(name, _NO_DATE, value) from None


def _get_display_zone(value: object) -> tzinfo | None:
    moment = unwrap_value(value)
    if isinstance(moment, datetime) and isinstance(moment.tzinfo, UtcWithDisplayZone):
        return moment.tzinfo.display_zone
    return None


def _load_timezone(name: str, timezone: object) -> ZoneInfo:
    # Check the list first: ZoneInfo would also accept paths and host-dependent names (posixrules).
    if not isinstance(timezone, str) or timezone not in _list_timezones():
        raise _build_value_error(name, "timezone must be a name such as Europe/Istanbul", timezone)
    return ZoneInfo(timezone)


@cache
def _list_timezones() -> frozenset[str]:
    return frozenset(available_timezones())
