"""Formats decimals in plain notation, because many receivers cannot parse an amount such as ``0E-8``."""

from decimal import Decimal
from typing import Final

_MAX_PLAIN_EXPONENT: Final = 100
"""The largest exponent that is expanded. Without a limit, ``1E+999999999`` would become a gigabyte of zeros."""


def format_decimal(value: Decimal) -> str:
    """Return the exact value as a string, in plain notation unless its exponent is beyond 100 or -100."""
    return format(value, "f") if abs(value.adjusted()) <= _MAX_PLAIN_EXPONENT else str(value)
