"""Decodes JSON columns."""

from __future__ import annotations

from typing import Any, Final

import msgspec

_decode: Final = msgspec.json.Decoder().decode


def from_json(data: str | bytes) -> Any:
    """Decode JSON, or return it as a string if Python cannot represent the value.

    PostgreSQL accepts longer numbers and deeper nesting than Python, and such a row must not crash a relay or worker. A
    string is invalid in every JSON column, so code that needs the value rejects the row.
    """
    try:
        return _decode(data)
    except (msgspec.DecodeError, RecursionError):
        return data if isinstance(data, str) else data.decode()
