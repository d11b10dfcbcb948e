"""Describe the Python values that are stored as strings, and parse those strings back."""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Mapping
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from typing import Any, Final
from zoneinfo import ZoneInfo

Scalar = Decimal | datetime | date | time | timedelta

# A datetime is also a date, so it comes first.
_TYPE_NAMES: Final = {Decimal: "decimal", datetime: "datetime", date: "date", time: "time", timedelta: "timedelta"}
# Matches the durations of to_json_scalar() and of pydantic, whose year has 365 days.
_DURATION: Final = re.compile(
    r"(?P<sign>-?)P(?:(?P<years>\d+)Y)?(?:(?P<days>\d+)D)?"
    r"(?:T(?:(?P<hours>\d+)H)?(?:(?P<minutes>\d+)M)?(?:(?P<seconds>\d+(?:\.\d+)?)S)?)?"
)


def get_type_name(value: object) -> str | None:
    """Return the name under which the type of ``value`` is recorded, or None if it is not recorded."""
    for type_, name in _TYPE_NAMES.items():
        if isinstance(value, type_):
            return name
    return None


def describe_zone(value: datetime) -> dict[str, Any]:
    """Return what the ISO 8601 text of a datetime does not say about its time zone."""
    details: dict[str, Any] = {}
    if value.fold:
        details["fold"] = 1
    offset = value.utcoffset()
    if offset is None:
        return details
    if isinstance(value.tzinfo, ZoneInfo) and value.tzinfo.key:
        details["zone"] = value.tzinfo.key
        return details
    try:
        name = value.tzname()
    except NotImplementedError:
        return details
    if name and name != timezone(offset).tzname(None):
        details["zone_name"] = name
    return details


def convert_to_django_time_zone(value: datetime) -> datetime:
    """Return a UTC datetime, such as Django's ORM returns, in Django's current time zone.

    The value is unchanged if this process does not use Django's time zones, or if the application chose its zone.
    """
    conf = sys.modules.get("django.conf")
    if conf is None or not conf.settings.configured or not conf.settings.USE_TZ:
        return value
    # pydantic has its own class for the fixed offsets that it parses.
    has_fixed_offset = isinstance(value.tzinfo, timezone) or type(value.tzinfo).__module__.startswith("pydantic")
    if not has_fixed_offset or value.utcoffset():
        return value
    # Django is optional, and is already loaded here.
    from django.utils.timezone import get_current_timezone, get_current_timezone_name  # noqa: PLC0415

    if get_current_timezone_name() == "UTC":
        return value
    try:
        return value.astimezone(get_current_timezone())
    except OverflowError:
        return value


def restore_zone(value: datetime, details: Mapping[str, Any]) -> datetime:
    """Apply the result of ``describe_zone()`` to a parsed datetime, without changing its time or its offset."""
    if details.get("fold"):
        value = value.replace(fold=1)
    offset = value.utcoffset()
    if offset is None:
        return value
    if isinstance(details.get("zone_name"), str):
        return value.replace(tzinfo=timezone(offset, details["zone_name"]))
    if not isinstance(details.get("zone"), str):
        return value
    try:
        zoned = value.replace(tzinfo=ZoneInfo(details["zone"]))
    except (KeyError, ValueError, OSError):
        return value  # This machine does not know the zone.
    if zoned.utcoffset() != offset:
        return value
    return zoned


def parse_scalar(type_name: object, text: str) -> Scalar | None:
    """Parse the stored text of a value, or return None if it is not a value of the named type."""
    if not isinstance(type_name, str) or type_name not in _PARSERS:
        return None
    try:
        return _PARSERS[type_name](text)
    except (ValueError, ArithmeticError):
        return None


def _parse_decimal(text: str) -> Decimal | None:
    value = Decimal(text)
    if not value.is_finite():
        return None
    return value


def _parse_duration(text: str) -> timedelta | None:
    match = _DURATION.fullmatch(text)
    if match is None:
        return None
    parts = match.groupdict(default="0")
    duration = timedelta(
        days=365 * int(parts["years"]) + int(parts["days"]),
        hours=int(parts["hours"]),
        minutes=int(parts["minutes"]),
        seconds=float(parts["seconds"]),
    )
    if parts["sign"]:
        return -duration
    return duration


_PARSERS: Final[Mapping[str, Callable[[str], Scalar | None]]] = {
    "decimal": _parse_decimal,
    "datetime": datetime.fromisoformat,
    "date": date.fromisoformat,
    "time": time.fromisoformat,
    "timedelta": _parse_duration,
}
