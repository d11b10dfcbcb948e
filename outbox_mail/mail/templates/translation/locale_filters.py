"""Filters that format money, numbers, dates and plurals for the recipient's locale.

Formats come from the CLDR data in Babel (https://babel.pocoo.org), and may change when Babel is upgraded.
A retry after such an upgrade can therefore send different bytes from the first attempt.
"""

import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import UTC, date, datetime, time
from decimal import Context, Decimal, InvalidOperation
from functools import cache, lru_cache, partial
from typing import Any, Final
from zoneinfo import ZoneInfo, available_timezones

from babel import Locale, dates, numbers, units
from jinja2 import Undefined
from jinja2.exceptions import TemplateRuntimeError

from outbox_mail.config.timestamps import parse_timestamp
from outbox_mail.mail.templates.data.typed_values import DecimalText, UtcWithDisplayZone, unwrap_value
from outbox_mail.mail.templates.data.untyped_numbers import reject_joined_digits
from outbox_mail.mail.templates.jinja.allowlist import FilterValueError
from outbox_mail.mail.templates.known_locales import find_cldr_locale
from outbox_mail.mail.templates.names import build_locale_chain
from outbox_mail.mail.templates.placeholders import HIDDEN
from outbox_mail.mail.templates.translation.patterns import normalize_date_pattern, validate_number_pattern

DEFAULT_LOCALE: Final = "en"
"""The locale that is used if the message, the settings and the template's manifest specify none."""

_NO_CURRENCY: Final = 'a three-letter currency code is required, as in money("TRY")'
_NO_NUMBER: Final = "the value must be a number, such as 1250.50"
_NO_DATE: Final = "the value must be an ISO 8601 date, such as 2026-07-01 or 2026-07-01T09:30:00+03:00"
_TOO_MANY_DIGITS: Final = "the value has more digits than can be formatted"
_MAX_EXPONENT: Final = 400
"""The limit on a number's exponent, and so on the length of its text. Every float is within it."""
_MAX_DIGITS: Final = 25
"""The digits to which a decimal is rounded, so that ``1 / 3 * 3`` prints as 1."""
_MAX_WHOLE_DIGITS: Final = 20
"""Below this many digits before the point, rounding to ``_MAX_DIGITS`` cannot change an amount of money."""
_MAX_CHARS: Final = 200
# Implements CLDR's currencySpacing, which Babel omits: an alphabetic currency ("TRY") is spaced from the digits.
_LETTER_DIGIT_BOUNDARY: Final = re.compile(r"(?<=[^\W\d_])(?=\d)|(?<=\d)(?=[^\W\d_])")
_TIME_OF_DAY: Final = re.compile(r"\d\d:\d\d(:\d\d(\.\d{1,6})?)?(Z|[+-]\d\d:\d\d)?", re.ASCII)
_DATE_ONLY: Final = re.compile(r"\d{4}-?(\d\d-?\d\d|W\d\d-?\d)", re.IGNORECASE)
_DIGIT_PLACEHOLDER: Final = re.compile("[#0@]")
# A timedelta as we or pydantic store it. Fractional seconds are not displayed.
_DURATION: Final = re.compile(
    r"P(?=.)(?:(?P<year>\d{1,7})Y)?(?:(?P<day>\d{1,9})D)?"
    r"(?:T(?=.)(?:(?P<hour>\d\d?)H)?(?:(?P<minute>\d\d?)M)?(?:(?P<second>\d{1,5})(?:\.\d{1,6})?S)?)?",
    re.ASCII,
)
_UNKNOWN_ZONE: Final = "Etc/Unknown"
"""The name that a browser reports if it cannot determine its time zone."""
_EXAMPLE_PATTERNS: Final = {"date": "EEEE, d MMMM y", "time": "HH:mm:ss", "datetime": "EEEE, d MMMM y, HH:mm:ss"}
_PLURALS: Final = frozenset({"zero", "one", "two", "few", "many", "other"})


@lru_cache(maxsize=1024)
def resolve_locale(locale: str | None, default: str = DEFAULT_LOCALE) -> Locale:
    """Return the Babel locale that best matches a language tag.

    For ``tr-TR``, this tries ``tr-TR``, then ``tr``, and then the default locale.
    """
    return find_cldr_locale(locale) or find_cldr_locale(default) or Locale(DEFAULT_LOCALE)


@lru_cache(maxsize=1024)
def build_lookup_order(locale: str | None) -> tuple[str, ...]:
    """Return the names of the folders and catalogues to search for a locale, starting with the most specific.

    They include the script that the locale implies: ``zh-TW`` gives ``zh-Hant-TW``, ``zh-TW``, ``zh-Hant`` and ``zh``.
    """
    tags = build_locale_chain(locale)
    if known := find_cldr_locale(locale):
        tags += build_locale_chain(str(known))
    return tuple(sorted(dict.fromkeys(tags), key=lambda tag: -tag.count("-")))


class LocaleFilters:
    """Jinja2 filters that format money, numbers and dates for a locale.

    Each filter accepts a ``locale`` argument that overrides the default locale. Filters raise ``FilterValueError``
    for invalid values and ``TemplateRuntimeError`` for missing arguments.
    """

    def __init__(self, default: Locale) -> None:
        self._default = default
        self.text_locale = default
        """The locale of words, such as month names and durations. Figures keep the default locale."""
        self.plural_locale = default
        """The locale of plural forms."""
        self.form_locales: dict[str, Locale] = {}
        """The locale of each plural form that is not in ``plural_locale``."""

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

    def money(self, value: object, currency: object = None, locale: object = None, **options: Any) -> str:
        """Format an amount of money for the locale, as in ``total | money("TRY")``.

        The value may also be an object with ``amount`` and ``currency``. ``options`` are those of Babel's
        ``format_currency()``.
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
        format_money = partial(_format_number, "money", numbers.format_currency, number, currency.upper(), **options)
        if options.get("format_type") == "name":
            return format_money(locale=self._select_text_locale(locale))
        formatted = format_money(locale=self._select_locale(locale))
        if options.get("format"):
            return formatted
        return _LETTER_DIGIT_BOUNDARY.sub("\N{NO-BREAK SPACE}", formatted)

    def decimal(self, value: object, digits: object = None, locale: object = None, **options: Any) -> str:
        """Format a number for the locale. ``digits`` is the most decimal places to print, or a number pattern.

        ``options`` are those of Babel's ``format_decimal()``.
        """
        number, options = _apply_digits("decimal", _parse_number("decimal", value), digits, options, scale=0)
        return _format_number("decimal", numbers.format_decimal, number, locale=self._select_locale(locale), **options)

    def percent(self, value: object, digits: object = None, locale: object = None, **options: Any) -> str:
        """Format a fraction as a percentage. For example, ``0.18 | percent`` gives "18%" in English.

        The arguments are as for ``decimal``, but by default no decimal places are printed.
        """
        number = _parse_number("percent", value)
        if digits is not None:
            number, options = _apply_digits("percent", number, digits, options, scale=2)
        return _format_number("percent", numbers.format_percent, number, locale=self._select_locale(locale), **options)

    def date(
        self,
        value: object,
        format: object = "medium",  # noqa: A002 - as in Babel
        timezone: object = None,
        locale: object = None,
    ) -> str:
        """Format a date for the locale, as in ``order.date | date("long")``.

        If ``timezone`` is given, a value that has a time is first converted to that time zone.
        """
        moment = _read_moment("date", value, timezone)
        return self._format_moment("date", dates.format_date, moment, format, locale)

    def time(
        self,
        value: object,
        format: object = "short",  # noqa: A002 - as in Babel
        timezone: object = None,
        locale: object = None,
    ) -> str:
        """Format a time of day for the locale, as in ``slot | time(timezone="Europe/Istanbul")``."""
        moment = _read_moment("time", value, timezone)
        return self._format_moment("time", dates.format_time, moment, format, locale)

    def datetime(
        self,
        value: object,
        format: object = "medium",  # noqa: A002 - as in Babel
        timezone: object = None,
        locale: object = None,
    ) -> str:
        """Format a date and time for the locale, as in ``paid_at | datetime("long", timezone="Europe/Istanbul")``."""
        moment = _read_moment("datetime", value, timezone)
        return self._format_moment("datetime", dates.format_datetime, moment, format, locale)

    def _format_moment(
        self, name: str, formatter: Callable[..., str], moment: object, pattern: object, locale: object
    ) -> str:
        selected = self._select_locale(locale)
        text_locale = self._select_text_locale(locale)
        # A date in figures keeps the order of day and month that the recipient expects, even if "PM" follows it.
        is_short_date = pattern == "short" and name != "time"
        with _report_invalid_pattern(name, pattern):
            pattern = normalize_date_pattern(name, str(pattern))
            formatted = formatter(moment, pattern, locale=selected)
            if text_locale is selected or is_short_date or not any(map(str.isalpha, formatted)):
                return formatted
            return formatter(moment, pattern, locale=text_locale)

    def duration(self, value: object, locale: object = None) -> str:
        """Format an ISO 8601 duration in words. For example, ``P0DT01H30M00S`` becomes "1 hour 30 minutes"."""
        found = _DURATION.fullmatch(value) if isinstance(value, str) else None
        if found is None:
            raise _build_value_error("duration", "the value must be an ISO 8601 duration, such as P0DT01H30M00S", value)
        selected = self._select_text_locale(locale)
        parts = [(int(number), unit) for unit, number in found.groupdict("0").items() if int(number)]
        return " ".join(
            [units.format_unit(number, f"duration-{unit}", "long", locale=selected) for number, unit in parts]
            or [units.format_unit(0, "duration-second", "long", locale=selected)]
        )

    def plural(self, value: object, locale: object = None, **forms: object) -> str:
        """Return the plural form that fits a number, as in ``count | plural(one="# item", other="# items")``.

        ``#`` is replaced by the number. If a ``zero`` form is given, it is used for 0 in every language.
        """
        number = _parse_number("plural", value)
        if forms.keys() - _PLURALS or not isinstance(forms.get("other"), str):
            raise _build_usage_error(
                "plural",
                'the plural forms are invalid. Pass other="…", and optionally zero, one, two, few and many',
            )
        form_locale = self._select_locale(locale)
        if _is_blank(locale):
            form_locale = self.form_locales.get(str(forms["other"]), self.plural_locale)
        # 1.00 is printed as 1, so it takes the form of 1.
        category = form_locale.plural_form(number.normalize())
        if number == 0 and forms.get("zero") is not None:
            category = "zero"
        form = forms.get(category)
        if form is None:
            form = forms["other"]
        if not isinstance(form, str) or len(form) > 10 * _MAX_CHARS:
            raise _build_value_error(
                "plural", f"each plural form must be a string of at most {10 * _MAX_CHARS} characters", form
            )
        return form.replace("#", self._format_count(number, locale))

    def _format_count(self, number: Decimal, locale: object) -> str:
        selected = self._select_locale(locale)
        return _format_number("plural", numbers.format_decimal, number, locale=selected, decimal_quantization=False)

    def _select_text_locale(self, locale: object) -> Locale:
        if _is_blank(locale):
            return self.text_locale
        return self._select_locale(locale)

    def _select_locale(self, locale: object) -> Locale:
        if _is_blank(locale):
            return self._default
        if not isinstance(locale, str) or not build_locale_chain(locale):
            raise _build_value_error("locale", "the value must be a language tag, such as tr-TR", locale)
        return resolve_locale(locale, str(self._default).replace("_", "-"))


def _is_blank(option: object) -> bool:
    # Applications often store a user's missing preference as an empty string.
    return option is None or option == ""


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
    if not number.is_finite() or abs(number.adjusted()) > _MAX_EXPONENT:
        raise _build_value_error(name, _TOO_MANY_DIGITS, value)
    return number


def _apply_digits(
    name: str, number: Decimal, digits: object, options: dict[str, Any], *, scale: int
) -> tuple[Decimal, dict[str, Any]]:
    """Return the number and the options with which Babel prints it to ``digits``, after shifting it by ``scale``."""
    if isinstance(digits, str) and _DIGIT_PLACEHOLDER.search(digits):
        return number, {"format": digits, **options}
    if digits is not None:
        if isinstance(digits, bool) or not isinstance(digits, int) or not 0 <= digits <= 20:
            raise _build_value_error(name, "digits must be an integer from 0 to 20, or a pattern such as 0.00", digits)
        try:
            number = round(number, digits + scale)
        except InvalidOperation:
            raise _build_value_error(name, _TOO_MANY_DIGITS, number) from None
    return number, {"decimal_quantization": options.get("format") is not None, **options}


def _format_number(name: str, formatter: Callable[..., str], number: Decimal, /, *args: str, **options: Any) -> str:
    try:
        if options.get("format") is None:
            return formatter(number, *args, **options)
        with _report_invalid_pattern(name, options["format"]):
            validate_number_pattern(name, options["format"])
            return formatter(number, *args, **options)
    except InvalidOperation:
        raise _build_value_error(name, _TOO_MANY_DIGITS, number) from None


@contextmanager
def _report_invalid_pattern(name: str, pattern: object) -> Iterator[None]:
    """Raise ``FilterValueError`` if the pattern is too long, or if Babel rejects it inside the block."""
    if not isinstance(pattern, str) or len(pattern) > _MAX_CHARS:
        raise _build_value_error(name, f"format must be a string of at most {_MAX_CHARS} characters", pattern)
    try:
        yield
    except ValueError, LookupError, AttributeError:
        example = _EXAMPLE_PATTERNS.get(name, "#,##0.00")
        problem = f'format is not a CLDR pattern that fits this filter, such as "{example}"'
        raise _build_value_error(name, problem, pattern) from None


def _read_moment(name: str, value: object, timezone: object) -> datetime | time:
    """Return the value of a date filter, in the time zone in which it is to be printed."""
    zone = None if _is_blank(timezone) or timezone == _UNKNOWN_ZONE else _load_timezone(name, timezone)
    try:
        moment = _parse_moment(name, value)
        if not isinstance(moment, (datetime, time)):
            # A date is the same day in every time zone.
            return datetime.combine(moment, time(), zone)
        if isinstance(moment, time):
            return _place_time_of_day(moment, zone)
        if moment.tzinfo is None:
            moment = moment.replace(tzinfo=UTC)
        if zone is not None:
            return moment.astimezone(zone)
        if isinstance(moment.tzinfo, UtcWithDisplayZone):
            return moment.astimezone(moment.tzinfo.display_zone)
    except ValueError, OverflowError, OSError:
        raise _build_value_error(name, _NO_DATE, value) from None
    return moment


def _parse_moment(name: str, value: object) -> datetime | date | time:
    """Return the date or time that a value stands for. Raises ``ValueError`` if the named filter cannot format it."""
    if name != "date" and isinstance(value, (int, float)) and not isinstance(value, bool):
        return datetime.fromtimestamp(value, UTC)
    if not isinstance(value, str) or len(value) > _MAX_CHARS:
        raise ValueError
    text = value.strip()
    if _DATE_ONLY.fullmatch(text):
        return parse_timestamp(text).date()
    # Unlike its text, a typed value has the name of its time zone and all its microseconds.
    typed = unwrap_value(value)
    if isinstance(typed, datetime) or (name == "time" and isinstance(typed, time)):
        return typed
    if name == "time" and _TIME_OF_DAY.fullmatch(text):
        return time.fromisoformat(text)
    return parse_timestamp(text)


def _place_time_of_day(moment: time, zone: ZoneInfo | None) -> time:
    """Return a time of day in the given zone. Raises ``ValueError`` if that needs a conversion, and so a date."""
    if zone is None:
        return moment
    if moment.tzinfo is not None:
        raise ValueError
    return moment.replace(tzinfo=zone)


def _load_timezone(name: str, timezone: object) -> ZoneInfo:
    # Check the list first: ZoneInfo would also accept paths and host-dependent names (posixrules).
    if not isinstance(timezone, str) or timezone not in _list_timezones():
        raise _build_value_error(name, "timezone must be a name such as Europe/Istanbul", timezone)
    return ZoneInfo(timezone)


@cache
def _list_timezones() -> frozenset[str]:
    return frozenset(available_timezones())
