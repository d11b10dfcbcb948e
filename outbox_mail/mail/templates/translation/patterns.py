"""Recognise date and number patterns that are written for another library, which Babel would silently misread.

Babel reads CLDR patterns (https://unicode.org/reports/tr35/tr35-dates.html#Date_Field_Symbol_Table), and prints a
letter that is not a field as it is. Patterns such as ``HH:mm UTC`` rely on that, so a pattern is refused only if nobody
can have meant what it prints. A pattern that is merely suspicious is printed, and ``templates check`` warns about it.
"""

import re
from functools import lru_cache
from itertools import pairwise
from typing import Final

from outbox_mail.mail.templates.jinja.allowlist import FilterValueError

_DATE_STYLES: Final = frozenset({"short", "medium", "long", "full"})

_FIELD: Final = "[ABDEFGHKLMOQSVWXYZabcdeghkmqsuvwxyz]"
_QUOTED_TEXT: Final = "\0"
"""Stands for quoted text in a pattern's fields."""
_HOUR: Final = "[Hhk]"
_DAY_OF_MONTH: Final = re.compile(r"(?<!D)DD?(?!D)")
_SEPARATOR: Final = r"(?:[-/]|\.? ?)"
_HAS_NO_MONTH: Final = "^(?!.*[ML])"
_GAP: Final = rf" ?[^A-Za-z0-9,({_QUOTED_TEXT}]? ?"
"""What may stand between a day and its month, such as ". " or "月"."""
_D_BESIDE_MONTH: Final = rf"(?:[ML]{_GAP}DD?(?!D)|(?<!D)DD?{_GAP}[ML])"
_LINKING_WORD: Final = re.compile(r" '[a-z]{2}' ")
"""A word such as 'of' or 'de', which does not separate a day from its month."""
_RARE_FIELD: Final = "(?<![egu])(?:ee?|g|u)(?![egu])"
"""The number of the weekday, the Julian day and the extended year."""

_DJANGO_ADVICE: Final = (
    'is a Django or PHP pattern. Write "MMMM d, y" for "F j, Y", "EEE, dd MMM y" for "D, d M Y", '
    '"y-MM-dd HH:mm:ss" for "Y-m-d H:i:s", and "h:mm a" for "g:i A"'
)
_QUOTE_ADVICE: Final = "Put words in single quotes, as in \"d MMMM y 'at' HH:mm\""
_WORD_ADVICE: Final = f"has a word whose letters are fields. {_QUOTE_ADVICE}"

_DATE_MISTAKES: Final = {
    # %d %B %Y
    r"%[-_0^#:]?[A-Za-z]": (
        'is a strftime pattern. Write "dd MMMM y" for "%d %B %Y", "EEE, MMM d" for "%a, %b %-d", '
        '"y-MM-dd HH:mm:ss" for "%Y-%m-%d %H:%M:%S", and "hh:mm a" for "%I:%M %p"'
    ),
    # j in the place of the day
    r"^(?!.*d).*\bjS?\b": _DJANGO_ADVICE,
    # LT, ll, PPP and SHORT_DATE_FORMAT, or no field at all
    rf"\bLTS?\b|_FORMAT$|^(?!.*{_FIELD}).*[A-Za-z0-9]": (
        'is not a known style. Write "short", "medium", "long" or "full", or a pattern such as "d MMMM y, HH:mm"'
    ),
    # H:i and g A
    r"[GgHh][:.]?i|\bg ?[Aa]\b": _DJANGO_ADVICE,
    # F or b in the place of the month
    r"^(?!.*[MLHhK]).*(?:\b[Fb],? [dYy]|\bdS?\.? [Fb]\b)": _DJANGO_ADVICE,
    # D as the weekday, and M as the name of the month
    r"^D,? (?:d+\b|M+ d)|^(?:M d+|d+ M), [Yy]": _DJANGO_ADVICE,
    # Y-m-d and mm/dd/yyyy
    rf"{_HAS_NO_MONTH}(?:.*[dDyY]{_SEPARATOR}m(?!m*[:.]s)|[^HhKk]*m{_SEPARATOR}[dDyY])": (
        'has m, the minute, in the place of the month. Write MM, as in "y-MM-dd"'
    ),
    # HH:MM and HH:mm:SS
    rf"{_HOUR}:M|m:S": 'has M, the month, or S, a fraction of a second, in a time. Write "HH:mm:ss"',
    # dddd, DDD beside DD, and dd if the day beside the month is D
    rf"ddd|DDD.*\bDD?\b|^(?=.*d)(?!.*(?:d{_GAP}[ML]|[ML]{_GAP}d)).*{_D_BESIDE_MONTH}": (
        'has d or D in the place of the weekday. Write EEEE for Monday or EEE for Mon, as in "EEEE, MMMM d"'
    ),
    # Do
    r"\b[DdM]o\b|\bdS\b": 'has an ordinal such as 1st, which is not supported. Write d, as in "MMMM d, y"',
    # h:mm A and h:mm tt
    r"[Hh].*(?:(?<![A-Za-z])|(?<=[hms]))(?:A|tt)\b(?! ?[Hh])": (
        'has A or tt in the place of AM and PM. Write a, as in "h:mm a"'
    ),
    # ss.fff
    r"s[.,:][fF]": 'has f in the place of a fraction of a second. Write S, as in "HH:mm:ss.SSS"',
    # HH:mm:ssK, and O, for which Babel prints "None"
    rf"{_HOUR}.*[msS] ?K\b|(?<!O)O(?!O)": 'has K or O in the place of the UTC offset. Write XXX, as in "HH:mm XXX"',
    # Day.js's escapes, between the fields that they label
    r"\[T\][Hh]|\[h\]m|\[Q\]Q|\[W\]w": f"has a letter in square brackets. {_QUOTE_ADVICE}",
    # A word such as "at" or "Uhr", of which some letters are fields. The Polish "2027r." is intended.
    rf"{_FIELD}[fijlnoprt](?<![yY]r)|[fijlnoprt]{_FIELD}": _WORD_ADVICE,
    # A word such as "de" or "um", which prints a rare field. The weekday's number may follow the week, w.
    rf"[a-vx-z]{_RARE_FIELD}|{_RARE_FIELD}[a-z]": _WORD_ADVICE,
    # A time zone such as GMT or EST
    rf"{_HOUR}.*\b(?=[A-Z]{{1,3}}T\b)[A-Z]*{_FIELD}": _WORD_ADVICE,
}
"""Each spelling from another dialect, and what to write instead. The first match is reported."""

_DATE_SUSPICIONS: Final = re.compile(
    rf"""
    ^[cgGsu]$  # a whole date or time in Django or .NET
    | ^M[ ]d | ^d[ ]M[ ]y(?!.*G) | \bd\.?[ ]E,?[ ][Yy]  # Django's names of months
    | \b[FjlnNt]\b(?![°º{_QUOTED_TEXT}])  # other letters of Django and .NET
    | \\[^MdyY] | \[(?![Evz])[^]:/-]*\]  # the escapes of Django and Day.js
    | (?<!D)DD?(?!D) | ^(?!.*[wW]).*Y  # the day of the year, and a week's year without the week
    """,
    re.VERBOSE,
)
_UNITS: Final = ("yYu", "ML", "d", "Eec", "HhKk", "m", "s", "Qq", "w")
"""The fields that print the same unit."""
_AMBIGUOUS_ADVICE: Final = "Unless that is intended, write a CLDR pattern such as \"d MMM y 'at' HH:mm\""
_LATIN_PAIR: Final = re.compile(r"[A-Za-zÀ-ÖØ-öø-\u024f\u1e00-\u1eff]{2}")
_ADJACENT_FIELDS: Final = re.compile(
    r"""
    [HhKkms][abB] | [msa][XZxz]  # a time, followed by its marker or zone
    | [abBv][HhKk] | [Ev][aB] | dE  # Chinese, which has no spaces and starts a time with its marker
    | G[yMd] | yG  # an era
    | dT | TH | yr  # the T of ISO 8601, and the Polish "2027r."
    """,
    re.VERBOSE,
)
"""The pairs of single letters that are not a word."""

_NUMBER_MISTAKES: Final = re.compile(
    r"""
    %[-+,]?\d*(?:\.\d+)?[df]\b | ^,?\.\d+f$  # printf and Python
    | \{0?[:}]                               # str.format() and .NET
    | ^[CFNP][1-9]?$                         # .NET
    | ^[^#]*(?<![0,])0,0(?![0,]) | 0\.?\[\.?0+\] # Numeral.js
    """,
    re.VERBOSE,
)


class PatternError(FilterValueError):
    """Raised for a pattern of another dialect. Its message never quotes the pattern, which may be a parameter."""


@lru_cache(maxsize=1024)
def normalize_date_pattern(name: str, pattern: str) -> str:
    """Return the pattern that Babel needs. Raises ``PatternError``, naming the filter, if it is in another dialect.

    In CLDR, ``Y`` is the year that a week belongs to, and ``D`` is the day of the year. ``Y`` becomes ``y`` in a
    pattern with a month and no week. ``D`` becomes ``d`` if it stands beside the month, and the pattern has no ``d``.
    """
    if pattern in _DATE_STYLES:
        return pattern
    fields = _extract_fields(pattern)
    for mistake, advice in _DATE_MISTAKES.items():
        if re.search(mistake, fields):
            raise PatternError(f"{name}: format {advice}", pattern)
    if "M" not in fields and "L" not in fields:
        return pattern
    parts = pattern.split("'")
    if "w" not in fields and "W" not in fields:
        parts[::2] = [part.replace("Y", "y") for part in parts[::2]]
    if "d" not in fields and re.search(_D_BESIDE_MONTH, _extract_fields(_LINKING_WORD.sub(" ", pattern))):
        parts[::2] = [_DAY_OF_MONTH.sub(lambda day: day[0].lower(), part) for part in parts[::2]]
    return "'".join(parts)


def find_date_pattern_advice(pattern: str) -> str | None:
    """Return what to write instead, if a pattern that is not refused may have been meant to print something else."""
    if pattern in _DATE_STYLES:
        return None
    fields = _extract_fields(normalize_date_pattern("datetime", pattern))
    if _has_word_with_field(fields):
        return _QUOTE_ADVICE
    if any(len(re.findall(rf"([{unit}])\1*", fields)) > 1 for unit in _UNITS) or _DATE_SUSPICIONS.search(fields):
        return _AMBIGUOUS_ADVICE
    if re.search("[hK]", fields) and not re.search("[abB]", fields):
        return 'h and K are the 12-hour clock. Write "HH:mm", or add AM and PM as in "h:mm a"'
    if re.search("[Hk]", fields) and "a" in fields:
        return 'H and k are the 24-hour clock, and a is AM or PM. Write "HH:mm" or "h:mm a"'
    return None


def _has_word_with_field(fields: str) -> bool:
    # Fields that are written without a separator repeat their letters, as in yyyyMMdd, unlike "às", PM or MEZ.
    single_letters = re.sub(r"(.)\1+", " ", fields)
    return any(
        _LATIN_PAIR.fullmatch(pair) and re.search(_FIELD, pair) and not _ADJACENT_FIELDS.fullmatch(pair)
        for pair in map("".join, pairwise(single_letters))
    )


def is_ambiguous_number_pattern(pattern: str) -> bool:
    """Return whether a pattern may be either a .NET format or a currency's letter before a whole number."""
    return pattern in {"C0", "F0", "N0", "P0"}


def _extract_fields(pattern: str) -> str:
    """Return a pattern without its quoted text."""
    # Every second part is quoted.
    return _QUOTED_TEXT.join(pattern.split("'")[::2])


def validate_number_pattern(name: str, pattern: str) -> None:
    """Raise ``PatternError``, naming the filter, if a number pattern is in another dialect."""
    if _NUMBER_MISTAKES.search(_extract_fields(pattern)):
        raise PatternError(
            f'{name}: format is not a CLDR pattern. Write "0.00" for "%.2f", and "#,##0.00" for "N2" or "0,0.00"',
            pattern,
        )
