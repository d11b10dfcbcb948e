"""Recognise date and number patterns that are written for another library, which Babel would silently misread.

Babel reads CLDR patterns (https://unicode.org/reports/tr35/tr35-dates.html#Date_Field_Symbol_Table), and prints a
letter that is not a field as it is. Patterns such as ``HH:mm UTC`` rely on that, so only spellings that cannot give a
right result are refused.
"""

from __future__ import annotations

import re
from functools import lru_cache
from typing import Final

from outbox_mail.mail.templates.jinja.allowlist import FilterValueError

_DATE_STYLES: Final = frozenset({"short", "medium", "long", "full"})

_FIELD: Final = "[ABDEFGHKLMOQSVWXYZabcdeghkmqsuvwxyz]"
_QUOTED_TEXT: Final = "\0"
"""Stands for quoted text in a pattern's fields."""
_HOUR: Final = "[Hhk]"
_DAY_OF_MONTH: Final = re.compile(r"(?<!D)DD?(?!D)")
_SEPARATOR: Final = r"(?:[-/]|\.? ?)"
_HAS_NO_MONTH: Final = "^(?!.*[ML]).*"

_DJANGO_ADVICE: Final = (
    'is a Django or PHP pattern. Write "MMMM d, y" for "F j, Y", "EEE, dd MMM y" for "D, d M Y", '
    '"y-MM-dd HH:mm:ss" for "Y-m-d H:i:s", and "h:mm a" for "g:i A"'
)
_QUOTE_ADVICE: Final = "Put words in single quotes, as in \"d MMMM y 'at' HH:mm\""
_BRACKET_ADVICE: Final = f"has a word in square brackets. {_QUOTE_ADVICE}"

_DATE_MISTAKES: Final = {
    # %d %B %Y
    r"%[-_0^#:]?[A-Za-z]": (
        'is a strftime pattern. Write "dd MMMM y" for "%d %B %Y", "EEE, MMM d" for "%a, %b %-d", '
        '"y-MM-dd HH:mm:ss" for "%Y-%m-%d %H:%M:%S", and "hh:mm a" for "%I:%M %p"'
    ),
    # j, n, l and N. They are words in "n° 3" and "l'an".
    rf"\b(?:jS?|[nlN])\b(?![°º{_QUOTED_TEXT}]|\.e\.)": _DJANGO_ADVICE,
    # LT, ll, PPP and SHORT_DATE_FORMAT, or no field at all
    rf"\bLTS?\b|_FORMAT$|^(?!.*{_FIELD}).*[A-Za-z0-9]": (
        'is not a known style. Write "short", "medium", "long" or "full", or a pattern such as "d MMMM y, HH:mm"'
    ),
    # H:i, g A and \o\f
    r"[GgHh][:.]?i|\bg ?[Aa]\b|\\(?![MdyY])[A-Za-z]": _DJANGO_ADVICE,
    # F, b or E in the place of the month
    rf"{_HAS_NO_MONTH}(?:\b(?:dS?\.? [FbE],? [Yy]|[Fb],? [dYy])|\bdS?\.? [Fb]\b)": _DJANGO_ADVICE,
    # D as the weekday, and M as the name of the month
    r"^D,? (?:d|M+ d)|(?<![-/.\w])M\.? d+,": _DJANGO_ADVICE,
    # Y-m-d and dd/mm/yyyy
    rf"{_HAS_NO_MONTH}(?:[dDyY]{_SEPARATOR}m(?!m*[:.]s)|(?<![Hhkm:{_QUOTED_TEXT}])(?<![Hhk]\.)m+{_SEPARATOR}[dDyY])": (
        'has m, the minute, in the place of the month. Write MM, as in "y-MM-dd"'
    ),
    # HH:MM and HH:mm:SS
    rf"{_HOUR}:M|m:S": 'has M, the month, or S, a fraction of a second, in a time. Write "HH:mm:ss"',
    # dddd, DDD beside DD, and dd beside the D that is the day of the month
    rf"ddd|DDD.*\bDD?\b|^(?=.*d).*(?:M{_SEPARATOR}DD?(?!D)|(?<!D)DD?{_SEPARATOR}M)": (
        'has d or D in the place of the weekday. Write EEEE for Monday or EEE for Mon, as in "EEEE, MMMM d"'
    ),
    # Do
    r"\b[DdM]o\b|\bdS\b": 'has an ordinal such as 1st, which is not supported. Write d, as in "MMMM d, y"',
    # h:mm A and h:mm tt
    r"[Hh].*(?:(?<![A-Za-z])|(?<=[hms]))(?:A|tt?)\b(?! ?[Hh])": (
        'has A or tt in the place of AM and PM. Write a, as in "h:mm a"'
    ),
    # ss.fff
    r"s[.,:][fF]": 'has f in the place of a fraction of a second. Write S, as in "HH:mm:ss.SSS"',
    # HH:mm:ssK, and O, for which Babel prints "None"
    rf"{_HOUR}.*[msS] ?K\b|(?<!O)O(?!O)": 'has K or O in the place of the UTC offset. Write XXX, as in "HH:mm XXX"',
    # Day.js escapes words as [at]. Brackets around fields, as in [HH:mm], are printed.
    r"\[(?:de|um|a las|às|[A-Z][a-z]{2,}|[a-z]*[fijlnoprt][a-z]*|[^\W\x00-\x7f]+)\]": _BRACKET_ADVICE,
    r"[Hh]\[h\]|\[Q\]Q|\[W\]w": _BRACKET_ADVICE,
    # A word such as "at" or "Uhr", of which some letters are fields. The Polish "2027r." is intended.
    rf"{_FIELD}[fijlnoprt](?<![yY]r)|[fijlnoprt]{_FIELD}": f"has a word whose letters are fields. {_QUOTE_ADVICE}",
}
"""Each spelling from another dialect, and what to write instead. The first match is reported."""

_NUMBER_MISTAKES: Final = re.compile(
    r"""
    %[-+,]?\d*(?:\.\d+)?[df]\b | ^,?\.\d+f$  # printf and Python
    | \{0?[:}]                               # str.format() and .NET
    | ^[CFNP]\d?$                            # .NET
    | ^[^#]*(?<![0,])0,0(?![0,]) | 0\.?\[\.?0+\] # Numeral.js
    """,
    re.VERBOSE,
)


class PatternError(FilterValueError):
    """Raised for a pattern of another dialect. Its message never quotes the pattern, which may be a parameter."""


@lru_cache(maxsize=1024)
def normalize_date_pattern(name: str, pattern: str) -> str:
    """Return the pattern that Babel needs. Raises ``PatternError``, naming the filter, if it is in another dialect.

    In CLDR, ``Y`` is the year that a week belongs to, and ``D`` is the day of the year. Beside a month they become the
    calendar fields ``y`` and ``d``, unless the pattern also has a week or a ``d``, respectively.
    """
    if pattern in _DATE_STYLES:
        return pattern
    fields = extract_fields(pattern)
    for mistake, advice in _DATE_MISTAKES.items():
        if re.search(mistake, fields):
            raise PatternError(f"{name}: format {advice}", pattern)
    if "M" not in fields and "L" not in fields:
        return pattern
    parts = pattern.split("'")
    if "w" not in fields and "W" not in fields:
        parts[::2] = [part.replace("Y", "y") for part in parts[::2]]
    if "d" not in fields:
        parts[::2] = [_DAY_OF_MONTH.sub(lambda day: day[0].lower(), part) for part in parts[::2]]
    return "'".join(parts)


def extract_fields(pattern: str) -> str:
    """Return a pattern without its quoted text."""
    # Every second part is quoted.
    return _QUOTED_TEXT.join(pattern.split("'")[::2])


def validate_number_pattern(name: str, pattern: str) -> None:
    """Raise ``PatternError``, naming the filter, if a number pattern is in another dialect."""
    if _NUMBER_MISTAKES.search(extract_fields(pattern)):
        raise PatternError(
            f'{name}: format is not a CLDR pattern. Write "0.00" for "%.2f", and "#,##0.00" for "N2" or "0,0.00"',
            pattern,
        )
