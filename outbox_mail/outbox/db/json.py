"""What rows hold as JSON, read in a third of the time that Python's own reader takes."""

from __future__ import annotations

from typing import Any, Final

import msgspec

_decode: Final = msgspec.json.Decoder().decode


def from_json(data: str | bytes) -> Any:
    """The value; where Python can't hold it, the JSON itself as text.

    PostgreSQL keeps longer numbers and deeper lists than Python takes, and one such row must not stop a relay or a
    worker. Text is right in none of the columns that hold JSON, so whoever needs the value refuses the row.
    """
    try:
        return _decode(data)
    except (msgspec.DecodeError, RecursionError):
        return data if isinstance(data, str) else data.decode()
