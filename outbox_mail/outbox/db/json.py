"""Decodes JSON columns."""

import json
import math
from typing import Any, Final


def _parse_finite_float(text: str) -> float:
    """Parse a float. Raise ``ValueError`` on overflow, where ``float()`` would silently return infinity."""
    number = float(text)
    if math.isinf(number):
        raise ValueError("the JSON number is too large for a Python float. Store it as a string")
    return number


_decode: Final = json.JSONDecoder(parse_float=_parse_finite_float).decode


def from_json(data: str | bytes) -> Any:
    """Decode JSON. If Python cannot represent the value, return the undecoded text instead of raising.

    PostgreSQL accepts larger numbers and deeper nesting than Python, and such a value must not crash a relay or
    worker. No JSON column is expected to contain a plain string, so later validation rejects the row.
    """
    text = data if isinstance(data, str) else data.decode()
    try:
        return _decode(text)
    except ValueError, RecursionError:
        return text
