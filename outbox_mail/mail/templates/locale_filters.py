"""Filters that write money, numbers, dates and plurals as the reader's language does.

The conventions are CLDR's, as Babel has them (https://babel.pocoo.org): a newer Babel may write them differently.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime
from decimal import Decimal, InvalidOperation
from functools import cache, lru_cache
from typing import Final, Literal, cast
from zoneinfo import ZoneInfo, available_timezones

from babel import Locale, UnknownLocaleError, dates, numbers, units
from jinja2 import Undefined
from jinja2.exceptions import TemplateRuntimeError

from outbox_mail.mail.templates.allowlist import UnfitError
from outbox_mail.mail.templates.names import locale_chain

DEFAULT_LOCALE: Final = "en"
"""What a message is written in that names no locale, if the service does not say otherwise."""

_NO_CURRENCY: Final = 'it needs a currency of three letters: money("TRY")'
_NO_NUMBER: Final = "the value is no number, such as 1250.50"
_NO_DATE: Final = "the value is no date in ISO 8601, such as 2026-07-01 or 2026-07-01T09:30:00+03:00"
_MOST_DIGITS: Final = 25
"""Python rounds to 28, Babel adds some."""
_MOST_CHARS: Final = 200
# CLDR's currencySpacing, which Babel leaves out: a currency that is letters ("TRY") never touches the digits.
_TOUCHING: Final = re.compile(r"(?<=[^\W\d_])(?=\d)|(?<=\d)(?=[^\W\d_])")
_TIME_OF_DAY: Final = re.compile(r"\d\d:\d\d(:\d\d(\.\d{1,6})?)?", re.ASCII)
# As a row has a timedelta. A mail shows no fraction of a second.
_DURATION: Final = re.compile(
    r"P(?P<day>\d{1,9})DT(?P<hour>\d\d)H(?P<minute>\d\d)M(?P<second>\d\d)(?:\.\d{6})?S", re.ASCII
)
_FORMATS: Final = frozenset({"short", "medium", "long", "full"})
_PLURALS: Final = frozenset({"zero", "one", "two", "few", "many", "other"})
_Format = Literal["full", "long", "medium", "short"]


@lru_cache(maxsize=1024)
def known_locale(locale: str | None, default: str = DEFAULT_LOCALE) -> Locale:
    """The most special that CLDR has of ``tr-TR``, ``tr``, and ``default``."""
    return _in_cldr(locale) or _in_cldr(default) or Locale(DEFAULT_LOCALE)


def is_known(locale: str) -> bool:
    """Whether CLDR has its language."""
    return _in_cldr(locale) is not None


def _in_cldr(locale: str | None) -> Locale | None:
    for tag in locale_chain(locale):
        with suppress(UnknownLocaleError, ValueError):
            return Locale.parse(tag, sep="-")
    return None


class LocaleFilters:
    """The filters for messages in one locale; each takes ``locale`` for another one.

    Raise ``UnfitError`` for what they can't read, ``TemplateRuntimeError`` for what they miss. Both name the filter,
    never the value. Dates are ISO 8601; with a ``timezone`` they are converted to it, without one the reader sees what
    the producer wrote.
    """

    def __init__(self, own: Locale) -> None:
        self._own = own

    def by_name(self) -> dict[str, Callable[..., str]]:
        """As templates call them."""
        return {
            "money": self.money,
            "decimal": self.decimal,
            "percent": self.percent,
            "date": self.date,
            "time": self.time,
            "datetime": self.datetime,
            "duration": self.duration,
            "plural": self.plural,
        }

    def money(self, value: object, currency: object = None, locale: object = None) -> str:
        """``total | money("TRY")``, or an object with ``amount`` and ``currency``. Text is exact, numbers are not."""
        if isinstance(value, dict):
            parts: dict[str, object] = value
            value, currency = parts.get("amount"), currency or parts.get("currency", "")
        number = _number("money", value)
        if currency is None:
            raise _wrong("money", _NO_CURRENCY)
        if not isinstance(currency, str) or len(currency) != 3 or not currency.isalpha() or not currency.isascii():
            raise _unfit("money", _NO_CURRENCY, currency)
        written = numbers.format_currency(number, currency.upper(), locale=self._chosen(locale))
        return _TOUCHING.sub("\N{NO-BREAK SPACE}", written)

    def decimal(self, value: object, digits: object = None, locale: object = None) -> str:
        """``weight | decimal``, rounded to ``digits`` if given."""
        number = _number("decimal", value)
        if digits is not None:
            number = round(number, _digits("decimal", digits))
        return numbers.format_decimal(number, locale=self._chosen(locale), decimal_quantization=False)

    def percent(self, value: object, digits: object = 0, locale: object = None) -> str:
        """``0.18 | percent``."""
        number = round(_number("percent", value), _digits("percent", digits) + 2)
        return numbers.format_percent(number, locale=self._chosen(locale), decimal_quantization=False)

    def date(
        self,
        value: object,
        format: object = "medium",  # noqa: A002 - as in Babel
        timezone: object = None,
        locale: object = None,
    ) -> str:
        """``order.date | date("long")``; of a time, its day in ``timezone``."""
        moment = _moment("date", value, timezone)
        return dates.format_date(moment, _format("date", format), self._chosen(locale))

    def time(
        self,
        value: object,
        format: object = "short",  # noqa: A002 - as in Babel
        timezone: object = None,
        locale: object = None,
    ) -> str:
        """``slot | time(timezone="Europe/Istanbul")``, or a time of day without a date: ``"09:30:00"``."""
        if timezone is None and isinstance(value, str) and _TIME_OF_DAY.fullmatch(value):
            value = f"2000-01-01T{value}"
        moment = _moment("time", value, timezone)
        return dates.format_time(moment, _format("time", format), moment.tzinfo, self._chosen(locale))

    def datetime(
        self,
        value: object,
        format: object = "medium",  # noqa: A002 - as in Babel
        timezone: object = None,
        locale: object = None,
    ) -> str:
        """``paid_at | datetime("long", timezone="Europe/Istanbul")``."""
        moment = _moment("datetime", value, timezone)
        return dates.format_datetime(moment, _format("datetime", format), moment.tzinfo, self._chosen(locale))

    def duration(self, value: object, locale: object = None) -> str:
        """``"P0DT01H30M00S" | duration``, as a ``timedelta`` is written: 1 hour 30 minutes."""
        found = _DURATION.fullmatch(value) if isinstance(value, str) else None
        if found is None:
            raise _unfit("duration", "the value is no duration in ISO 8601, such as P0DT01H30M00S", value)
        place = self._chosen(locale)
        parts = [(int(number), unit) for unit, number in found.groupdict().items() if int(number)]
        return " ".join(
            [units.format_unit(number, f"duration-{unit}", "long", locale=place) for number, unit in parts]
            or [units.format_unit(0, "duration-second", "long", locale=place)]
        )

    def plural(self, value: object, locale: object = None, **forms: object) -> str:
        """``count | plural(one="# item", other="# items")``; CLDR's categories, and ``zero`` for exactly none."""
        number, place = _number("plural", value), self._chosen(locale)
        if forms.keys() - _PLURALS or not isinstance(forms.get("other"), str):
            raise _wrong("plural", 'it takes zero, one, two, few, many and other, and needs other: plural(other="…")')
        form = (forms.get("zero") if number == 0 else None) or forms.get(place.plural_form(number)) or forms["other"]
        if not isinstance(form, str) or len(form) > 10 * _MOST_CHARS:
            raise _unfit("plural", "a form is no text, or too long", form)
        return form.replace("#", numbers.format_decimal(number, locale=place, decimal_quantization=False))

    def _chosen(self, locale: object) -> Locale:
        if locale is None:
            return self._own
        if not isinstance(locale, str) or not locale_chain(locale):
            raise _unfit("locale", "it is no language tag, such as tr-TR", locale)
        return known_locale(locale, str(self._own).replace("_", "-"))


def _wrong(name: str, problem: str) -> TemplateRuntimeError:
    # Without 'single quotes': what stands in them is taken for a value, and hides the text.
    return TemplateRuntimeError(f"{name}: {problem}")


def _unfit(name: str, problem: str, given: object) -> UnfitError:
    if isinstance(given, Undefined):
        str(given)  # raises the error that names it
    return UnfitError(f"{name}: {problem}", given)


def _number(name: str, value: object) -> Decimal:
    """Money travels as text, since JSON's numbers are not decimal."""
    if isinstance(value, bool) or not isinstance(value, (str, int, float)) or len(text := str(value)) > _MOST_CHARS:
        raise _unfit(name, _NO_NUMBER, value)
    try:
        number = Decimal(text.strip())
    except InvalidOperation:
        raise _unfit(name, _NO_NUMBER, value) from None
    if not number.is_finite() or abs(number.adjusted()) > _MOST_DIGITS or len(number.as_tuple().digits) > _MOST_DIGITS:
        raise _unfit(name, f"the value has more than {_MOST_DIGITS} digits", value)
    return number


def _digits(name: str, value: object) -> int:
    if isinstance(value, bool) or not isinstance(value, int) or not 0 <= value <= 20:
        raise _unfit(name, "digits is no whole number from 0 to 20", value)
    return value


def _format(name: str, value: object) -> _Format:
    if value not in _FORMATS:
        raise _unfit(name, f"format is none of {', '.join(sorted(_FORMATS))}", value)
    return cast("_Format", value)


def _moment(name: str, value: object, timezone: object) -> datetime:
    zone = None if timezone is None else _zone(name, timezone)
    try:
        if not isinstance(value, str) or len(value) > _MOST_CHARS:
            raise ValueError  # noqa: TRY301 - told like every other value
        moment = datetime.fromisoformat(value.strip())
        moment = moment if moment.tzinfo else moment.replace(tzinfo=UTC)
        # Without a zone, what the producer wrote is what the reader sees.
        return moment.astimezone(zone) if zone else moment
    except (ValueError, OverflowError):
        raise _unfit(name, _NO_DATE, value) from None


def _zone(name: str, timezone: object) -> ZoneInfo:
    # Not by trying: a name may be a path, or one that means something else on each machine (posixrules).
    if not isinstance(timezone, str) or timezone not in _zones():
        raise _unfit(name, "timezone is no name, such as Europe/Istanbul", timezone)
    return ZoneInfo(timezone)


@cache
def _zones() -> frozenset[str]:
    return frozenset(available_timezones())
