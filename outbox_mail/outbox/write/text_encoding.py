"""Values of a row as the text that PostgreSQL reads, whatever the driver.

Source: https://www.postgresql.org/docs/current/arrays.html ("Array Input and Output Syntax").
"""

from __future__ import annotations

import json
import re
import reprlib
from collections.abc import Sequence
from typing import Final

from outbox_mail.errors import InvalidRequestError
from outbox_mail.outbox.write.json_scalars import json_scalar
from outbox_mail.outbox.write.table_spec import Row

MAX_ROW_BYTES: Final = 1_000_000

_CONTROL: Final = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028\u2029\ud800-\udfff]")

# One encoder for all: making one for each row costs as much as a small row.
json_encoder: Final = json.JSONEncoder(
    ensure_ascii=False, allow_nan=False, check_circular=False, separators=(",", ":"), default=json_scalar
)
json_text: Final = json_encoder.encode
"""JSON of what is known to be that, and not to contain itself."""


def line_text(field: str, value: object, longest: int) -> str:
    """``value`` if it is one line of text. Raises ``InvalidRequestError`` that names ``field``."""
    if not isinstance(value, str):
        raise InvalidRequestError(field, f"{type(value).__name__} is not text", "Pass a str")
    if not value.strip():
        raise InvalidRequestError(field, "it is empty", "Pass a value or leave it out")
    if len(value) > longest:
        raise InvalidRequestError(field, f"it has {len(value)} characters", f"Use {longest} at most")
    if _CONTROL.search(value):
        raise InvalidRequestError(field, "it has a line break or control character", "Remove it")
    return value


def version_text(field: str, value: object) -> str:
    """The version of a schema. Raises ``InvalidRequestError`` that names ``field``."""
    if isinstance(value, bool) or not isinstance(value, int) or not 1 <= value <= 32767:
        raise InvalidRequestError(field, f"{reprlib.repr(value)} is no version", "Use a whole number from 1 to 32767")
    return str(int(value))


def array_text(items: Sequence[str]) -> str:
    """An array of texts."""
    escaped = [item.replace("\\", r"\\").replace('"', r"\"") for item in items]
    return '{"' + '","'.join(escaped) + '"}' if escaped else "{}"


def require_room(row: Row, field: str) -> None:
    """Raises ``InvalidRequestError`` for ``field``, the row's largest, when the row is too large."""
    # A character has four bytes at most, so most rows need not be encoded.
    if 4 * sum(map(len, row.values())) > MAX_ROW_BYTES:
        size_bytes = sum([len(text.encode()) for text in row.values()])
        if size_bytes > MAX_ROW_BYTES:
            raise too_large(field, f"the message takes {size_bytes} bytes")


def too_large(field: str, problem: str, max_bytes: int = MAX_ROW_BYTES) -> InvalidRequestError:
    """The error for a field that makes its row too large."""
    return InvalidRequestError(field, problem, f"Use {max_bytes} at most: pass a reference to what is large")
