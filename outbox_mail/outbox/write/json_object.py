"""Validates and serializes the JSON payload of a message."""

from __future__ import annotations

import reprlib
from collections.abc import Mapping
from math import isfinite
from typing import Any, Final

import rapidjson

from outbox_mail.errors import InvalidRequestError
from outbox_mail.outbox.write.json_scalars import to_json_scalar
from outbox_mail.outbox.write.pydantic_values import dump_model, is_pydantic_model, is_secret, make_secret_value_error
from outbox_mail.outbox.write.text_encoding import (
    MAX_ROW_BYTES,
    json_encoder,
    make_size_error,
    replace_unstorable_characters,
)

MAX_DEPTH: Final = 50
"""The maximum number of nested containers, including the outermost one."""

_INT_BOUND: Final = 10**4000
"""The upper bound for integers, because Python limits the size of those that it converts to strings."""
_CONTAINERS: Final = frozenset({dict, list, tuple})


class _StrictEncoder(rapidjson.Encoder):
    """A JSON encoder that rejects unsupported values. It is several times faster than validating them in Python."""

    def default(self, value: Any) -> Any:
        """Convert a value that the encoder does not support natively."""
        return list(value) if type(value) is tuple else to_json_scalar(value)


_strict_json: Final = _StrictEncoder(
    ensure_ascii=False,
    # This also rejects integers larger than 64 bits.
    number_mode=rapidjson.NM_NATIVE,
    iterable_mode=rapidjson.IM_ONLY_LISTS,
    mapping_mode=rapidjson.MM_ONLY_DICTS,
    bytes_mode=rapidjson.BM_NONE,
)


def encode_json_object(field: str, value: object, max_bytes: int = MAX_ROW_BYTES) -> str:
    """Serialize a mapping or pydantic model as JSON, converting dates and similar values with ``to_json_scalar``.

    No reference to ``value`` is kept, so the caller may reuse it.

    Raises ``InvalidRequestError`` with the path of the invalid value, such as ``parameters.lines[0].total``.
    """
    if type(value) is not dict and is_pydantic_model(value):
        value = dump_model(field, value)
    if not isinstance(value, Mapping):
        raise InvalidRequestError(field, f"expected a mapping, got {type(value).__name__}", "Pass a dict with str keys")
    members = value if type(value) is dict else dict(value)
    # Check first: serializing a circular structure or a heavily repeated string could exhaust memory.
    if _is_within_max_depth(field, members, max_bytes):
        try:
            encoded = _strict_json(members)
        except (TypeError, ValueError, OverflowError):
            # The slow path below reports the location of any other unsupported value.
            members = dump_pydantic_models(field, members, max_bytes)
        else:
            # PostgreSQL cannot store NUL characters. Searching for a single character first is much faster.
            if encoded and ("\\" not in encoded or "\\u0000" not in encoded):
                # The encoder has rejected lone surrogates, and a character takes at most four bytes.
                if 4 * len(encoded) <= max_bytes:
                    return encoded
                return _validate_encoded_size(field, encoded, max_bytes)
    return _validate_and_encode(field, members, max_bytes)


def _validate_and_encode(field: str, members: dict[str, Any], max_bytes: int) -> str:
    """Serialize in Python, which is slow but can report the location of an invalid value."""
    validate_json_value(field, members)
    parts: list[str] = []
    size = 0
    for part in json_encoder.iterencode(members):
        parts.append(part)
        size += len(part)
        if size > max_bytes:
            break
    return _validate_encoded_size(field, "".join(parts), max_bytes)


def dump_pydantic_models(field: str, value: Any, max_bytes: int = MAX_ROW_BYTES) -> Any:
    """Return ``value`` with every pydantic model in it replaced by its JSON values."""
    if is_pydantic_model(value):
        return dump_model(field, value)
    if not isinstance(value, Mapping) or not _is_within_max_depth(field, dict(value), max_bytes):
        return value
    # A model that occurs many times is serialized once, so that memory use is bounded until the size is checked.
    dumped: dict[int, Any] = {}

    def convert(item: Any, path: tuple[object, ...]) -> Any:
        if type(item) is dict:
            return {key: convert(member, (*path, key)) for key, member in item.items()}
        if type(item) in _CONTAINERS:
            return [convert(member, (*path, index)) for index, member in enumerate(item)]
        if isinstance(item, (str, int, float)) or not is_pydantic_model(item):
            return item
        if id(item) not in dumped:
            location = "".join(f"[{part}]" if isinstance(part, int) else f".{part}" for part in path)
            dumped[id(item)] = dump_model(field + location, item)
        return dumped[id(item)]

    members = convert(dict(value), ())
    if dumped:
        # This raises an error if the models have made the data too large.
        _is_within_max_depth(field, members, max_bytes)
    return members


def make_strings_storable(field: str, value: Any) -> Any:
    """Return a copy of a payload in which the string values have no NUL characters or lone surrogates."""
    value = dump_pydantic_models(field, value)
    if not isinstance(value, Mapping) or not _is_within_max_depth(field, dict(value), MAX_ROW_BYTES):
        return value

    def convert(item: Any) -> Any:
        if type(item) is dict:
            return {key: convert(member) for key, member in item.items()}
        if type(item) in _CONTAINERS:
            return [convert(member) for member in item]
        if isinstance(item, str):
            return replace_unstorable_characters(item)
        return item

    return convert(dict(value))


def _validate_encoded_size(field: str, encoded: str, max_bytes: int) -> str:
    try:
        size = len(encoded.encode())
    except UnicodeEncodeError:
        raise InvalidRequestError(
            field,
            "a string contains a lone surrogate, which cannot be encoded as UTF-8",
            "Remove the surrogate character",
        ) from None
    if size > max_bytes:
        raise make_size_error(field, f"exceeds {max_bytes} bytes", max_bytes)
    return encoded


def _is_within_max_depth(field: str, members: dict[str, Any], max_bytes: int) -> bool:
    """Return whether the nesting is within ``MAX_DEPTH``. Raise ``InvalidRequestError`` if the data is too large."""
    level: list[Any] = [members]
    max_values = max_bytes // 2  # Each value takes at least two bytes.
    count = characters = 0
    for _ in range(MAX_DEPTH):
        count += sum(map(len, level))
        if count > max_values:
            raise InvalidRequestError(
                field, f"contains more than {max_values} values", "Store large data elsewhere and pass its id or URL"
            )
        level_characters, level = _scan_containers(level)
        characters += level_characters
        if characters > max_bytes:
            raise make_size_error(field, f"exceeds {max_bytes} bytes", max_bytes)
        if not level:
            return True
    return False


def _scan_containers(containers: list[Any]) -> tuple[int, list[Any]]:
    """Inspect the direct members of the containers. Return the total length of strings, and the nested containers."""
    characters = 0
    nested = []
    # This loop is the largest cost of validation. Comprehensions would need three passes over the values.
    for container in containers:
        groups = (container, container.values()) if type(container) is dict else (container,)
        for values in groups:
            for value in values:
                if type(value) is str:
                    characters += len(value)
                elif type(value) in _CONTAINERS:
                    nested.append(value)
                elif isinstance(value, str):
                    characters += len(value)
    return characters, nested


def validate_json_value(path: str, value: object, depth: int = 0) -> None:
    """Raise ``InvalidRequestError`` for the first value that is not JSON serializable or is nested too deeply."""
    if type(value) in _CONTAINERS and depth >= MAX_DEPTH:
        raise InvalidRequestError(path, f"nested deeper than {MAX_DEPTH} levels", "Flatten the structure")
    if type(value) is dict:
        for key, item in value.items():
            key_path = f"{path}[{reprlib.repr(key)}]"
            if not isinstance(key, str):
                raise InvalidRequestError(
                    key_path, f"expected a string key, got {type(key).__name__}", "Convert the key to str"
                )
            _validate_json_scalar(key_path, key)
            validate_json_value(f"{path}.{key}", item, depth + 1)
    elif type(value) is list or type(value) is tuple:
        for index, item in enumerate(value):
            validate_json_value(f"{path}[{index}]", item, depth + 1)
    else:
        _validate_json_scalar(path, value)


def _validate_json_scalar(path: str, value: object) -> None:
    if isinstance(value, str):
        if "\0" in value:
            raise InvalidRequestError(
                path, "contains a NUL character, which PostgreSQL cannot store", "Remove the character"
            )
    elif isinstance(value, int):
        if abs(value) >= _INT_BOUND:
            raise InvalidRequestError(
                path, "the integer is too large to serialize as JSON", "Pass the number as a string"
            )
    elif isinstance(value, float):
        if not isfinite(value):
            raise InvalidRequestError(path, f"{value} is not JSON serializable", "Pass a finite number or None")
    elif value is not None:
        try:
            converted = to_json_scalar(value)
        except TypeError as problem:
            if is_secret(value):
                raise make_secret_value_error(path) from None
            raise InvalidRequestError(
                path, str(problem), "Pass strings, numbers, dates, booleans, None, or lists and dicts of these"
            ) from None
        _validate_json_scalar(path, converted)
