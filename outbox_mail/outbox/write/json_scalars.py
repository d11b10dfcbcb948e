"""Converts Python values to JSON scalars in the same way as Django's encoder, without requiring Django.

Unlike Django, this module writes decimals in plain notation.

Source: https://docs.djangoproject.com/en/stable/topics/serialization/ ("DjangoJSONEncoder").
"""

import sys
from collections.abc import Mapping
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

from outbox_mail.outbox.write.decimals import format_decimal
from outbox_mail.outbox.write.lazy_strings import is_string_like
from outbox_mail.outbox.write.pydantic_values import is_url_or_address


def to_json_scalar(value: Any) -> str | int | float | bool:
    """Convert a value to a JSON string or number. An enum member is replaced by its value.

    Raises ``TypeError`` if the value has no unambiguous representation.
    """
    if isinstance(value, Enum):
        value = value.value
        if isinstance(value, (str, int, float)):
            return value
    if isinstance(value, Decimal):
        if not value.is_finite():
            raise TypeError(f"{value} is not JSON serializable")
        return format_decimal(value)
    if isinstance(value, (date, time, timedelta)):
        return _format_temporal_value(value)
    if isinstance(value, ZoneInfo) and value.key:
        return value.key
    if isinstance(value, UUID) or _is_lazy(value) or is_url_or_address(value):
        return str(value)
    raise TypeError(f"a value of type {type(value).__name__} is not JSON serializable")


def _format_temporal_value(value: date | time | timedelta) -> str:
    if isinstance(value, datetime):
        text = _truncate_to_milliseconds(value.isoformat(), value.microsecond)
        if text.endswith("+00:00"):
            return text.removesuffix("+00:00") + "Z"
        return text
    if isinstance(value, date):
        return value.isoformat()
    if isinstance(value, time):
        if value.tzinfo is not None:
            raise TypeError("a time of day with a time zone is not JSON serializable")
        return _truncate_to_milliseconds(value.isoformat(), value.microsecond)
    return _format_duration(value)


def _is_lazy(value: object) -> bool:
    """Return whether ``value`` is a lazy string, or another of Django's lazy values, without importing Django."""
    if isinstance(value, Mapping):
        return False  # A mapping that offers its keys as attributes may seem to have any attribute.
    module = sys.modules.get("django.utils.functional")
    return is_string_like(value) or (module is not None and isinstance(value, module.Promise))


def _truncate_to_milliseconds(text: str, microsecond: int) -> str:
    if not microsecond:
        return text
    return text.replace(f".{microsecond:06d}", f".{microsecond // 1000:03d}")


def _format_duration(value: timedelta) -> str:
    sign = ""
    if value < timedelta(0):
        sign = "-"
        value = -value
    minutes, seconds = divmod(value.seconds, 60)
    hours, minutes = divmod(minutes, 60)
    fraction = f".{value.microseconds:06d}" if value.microseconds else ""
    return f"{sign}P{value.days}DT{hours:02d}H{minutes:02d}M{seconds:02d}{fraction}S"
