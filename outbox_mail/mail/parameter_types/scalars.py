"""Describe the Python values that are stored as strings, and parse those strings back."""

import re
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from typing import Any, Final
from zoneinfo import ZoneInfo

lazy from django.utils.timezone import get_current_timezone, get_current_timezone_name

from outbox_mail.mail.templates.data.typed_values import UtcWithDisplayZone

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


def describe_display_zone(value: datetime) -> dict[str, Any]:
    """Return Django's current time zone as the display zone of a UTC datetime, such as Django's ORM returns.

    The result is empty if this process does not use Django's time zones, or if the application chose the value's zone.
    """
    conf = sys.modules.get("django.conf")
    if conf is None or not conf.settings.configured or not conf.settings.USE_TZ:
        return {}
    if value.utcoffset() != timedelta(0) or describe_zone(value).keys() & {"zone", "zone_name"}:
        return {}

    if get_current_timezone_name() == "UTC":
        return {}
    zone = get_current_timezone()
    try:
        offset = value.astimezone(zone).utcoffset() or timedelta(0)
    except OverflowError:
        return {}
    details: dict[str, Any] = {"display_offset_seconds": int(offset.total_seconds())}
    if isinstance(zone, ZoneInfo) and zone.key:
        details["display_zone"] = zone.key
    return details


def restore_display_zone(value: datetime, details: Mapping[str, Any]) -> datetime:
    """Apply the result of ``describe_display_zone()`` to a parsed datetime, which stays in UTC."""
    offset_seconds = details.get("display_offset_seconds")
    if not isinstance(offset_seconds, int) or value.utcoffset() != timedelta(0):
        return value
    if isinstance(details.get("display_zone"), str):
        # If this machine does not know the zone, the offset stands in for it.
        with suppress(KeyError, ValueError, OSError):
            return value.replace(tzinfo=UtcWithDisplayZone(ZoneInfo(details["display_zone"])))
    try:
        return value.replace(tzinfo=UtcWithDisplayZone(timezone(timedelta(seconds=offset_seconds))))
    except ValueError, OverflowError:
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
    except KeyError, ValueError, OSError:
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
    except ValueError, ArithmeticError:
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
