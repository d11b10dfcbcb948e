"""What a message carries, as a producer passes it: a JSON object, checked and written at once."""

from __future__ import annotations

import reprlib
from collections.abc import Mapping
from itertools import chain
from math import isfinite
from typing import Any, Final

import rapidjson

from outbox_mail.errors import InvalidRequestError
from outbox_mail.outbox.write.json_scalars import json_scalar
from outbox_mail.outbox.write.text_encoding import MAX_ROW_BYTES, json_encoder, too_large

MAX_DEPTH: Final = 50

_INT_BOUND: Final = 10**4000
"""Python refuses to write larger ones as text."""
_CONTAINERS: Final = frozenset({dict, list, tuple})


class _StrictEncoder(rapidjson.Encoder):
    """Refuses what is not JSON, several times as fast as one could look for it in Python."""

    def default(self, value: Any) -> Any:
        """What to write for something that RapidJSON does not know."""
        return list(value) if type(value) is tuple else json_scalar(value)


_strict_json: Final = _StrictEncoder(
    ensure_ascii=False,
    # Numbers of more than 64 bits are refused, too.
    number_mode=rapidjson.NM_NATIVE,
    iterable_mode=rapidjson.IM_ONLY_LISTS,
    mapping_mode=rapidjson.MM_ONLY_DICTS,
    bytes_mode=rapidjson.BM_NONE,
)


def json_object(field: str, value: object, max_bytes: int = MAX_ROW_BYTES) -> str:
    """``value``, a mapping, as JSON, with dates, decimals and the like as ``json_scalar`` writes them.

    Nothing of it is kept: the caller may fill the same dict anew.

    Raises ``InvalidRequestError`` that names the place of the fault: ``parameters.lines[0].total``.
    """
    if not isinstance(value, Mapping):
        raise InvalidRequestError(field, f"{type(value).__name__} is not a mapping", "Pass a dict with str keys")
    members = value if type(value) is dict else dict(value)
    # First of all: written out, what contains itself or one text a thousand times would fill the memory.
    if _is_shallow(field, members, max_bytes):
        try:
            encoded = _strict_json(members)
        except (TypeError, ValueError, OverflowError):
            pass  # It can't say where.
        else:
            # PostgreSQL can't keep a NUL.
            if encoded and "\\u0000" not in encoded:
                return _bounded(field, encoded, max_bytes)
    require_json(field, members)
    parts: list[str] = []
    size = 0
    for part in json_encoder.iterencode(members):
        parts.append(part)
        size += len(part)
        if size > max_bytes:
            break
    return _bounded(field, "".join(parts), max_bytes)


def _bounded(field: str, encoded: str, max_bytes: int) -> str:
    try:
        size = len(encoded.encode())
    except UnicodeEncodeError:
        raise InvalidRequestError(field, "some text has a lone surrogate", "Pass valid Unicode") from None
    if size > max_bytes:
        raise too_large(field, f"it takes more than {max_bytes} bytes", max_bytes)
    return encoded


def _is_shallow(field: str, members: dict[str, Any], max_bytes: int) -> bool:
    """Whether nothing in it is nested too deep. Raises ``InvalidRequestError`` when there is too much to tell."""
    level: list[Any] = [members]
    most = max_bytes // 2  # each takes two bytes at least
    count = characters = 0
    for _ in range(MAX_DEPTH + 1):
        count += sum(map(len, level))
        if count > most:
            raise InvalidRequestError(field, f"there are more than {most} values in it", "Pass fewer")
        values = [
            value
            for container in level
            for value in (chain(container, container.values()) if type(container) is dict else container)
        ]
        characters += sum([len(value) for value in values if isinstance(value, str)])
        if characters > max_bytes:
            raise too_large(field, f"it takes more than {max_bytes} bytes", max_bytes)
        level = [value for value in values if type(value) in _CONTAINERS]
        if not level:
            return True
    return False


def require_json(path: str, value: object, depth: int = 0) -> None:
    """Look at every value, and raise ``InvalidRequestError`` for the first that is not JSON, or nested too deep."""
    if type(value) in _CONTAINERS and depth > MAX_DEPTH:
        raise InvalidRequestError(path, f"it is nested deeper than {MAX_DEPTH}", "Flatten it")
    if type(value) is dict:
        for key, item in value.items():
            place = f"{path}[{reprlib.repr(key)}]"
            if not isinstance(key, str):
                raise InvalidRequestError(place, f"a key that is {type(key).__name__}", "JSON has text keys: use str")
            _require_scalar(place, key)
            require_json(f"{path}.{key}", item, depth + 1)
    elif type(value) is list or type(value) is tuple:
        for index, item in enumerate(value):
            require_json(f"{path}[{index}]", item, depth + 1)
    else:
        _require_scalar(path, value)


def _require_scalar(path: str, value: object) -> None:
    if isinstance(value, str):
        if "\0" in value:
            raise InvalidRequestError(path, "it has a NUL character", "PostgreSQL can't keep it: remove it")
    elif isinstance(value, int):
        if abs(value) >= _INT_BOUND:
            raise InvalidRequestError(path, "the number is too large", "Pass it as text")
    elif isinstance(value, float):
        if not isfinite(value):
            raise InvalidRequestError(path, f"{value} is not JSON", "Pass a finite number or None")
    elif value is not None:
        try:
            written = json_scalar(value)
        except TypeError as problem:
            raise InvalidRequestError(
                path, str(problem), "Pass text, numbers, dates, bool, None, or lists and dicts of them"
            ) from None
        _require_scalar(path, written)
