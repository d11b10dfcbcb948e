"""Recognises and serializes pydantic models and values, without importing pydantic."""

import dataclasses
import re
import sys
from collections import deque
from collections.abc import Mapping
from contextlib import suppress
from decimal import Decimal
from enum import Enum
from typing import Any, Final, Protocol

from outbox_mail.errors import InvalidRequestError
from outbox_mail.outbox.write.decimals import format_decimal

_DEFAULT_MASK: Final = "**********"
_SCIENTIFIC_NOTATION: Final = re.compile(r"-?\d(\.\d+)?[Ee][+-]\d+")


class PydanticModel(Protocol):
    """The part of the pydantic model interface that ``enqueue`` and ``emit`` use."""

    def model_dump(self, *, mode: str, by_alias: bool) -> dict[str, Any]:
        """Return the model's fields as JSON values."""


def is_pydantic_model(value: object) -> bool:
    """Return whether ``value`` is an instance of a pydantic model."""
    return hasattr(type(value), "model_dump")


def is_secret(value: object) -> bool:
    """Return whether ``value`` is a ``SecretStr`` or a similar value that is masked when it is serialized."""
    return hasattr(type(value), "get_secret_value")


def is_pydantic_name_email(value: object) -> bool:
    """Return whether ``value`` is a pydantic ``NameEmail``."""
    return isinstance(value, getattr(sys.modules.get("pydantic.networks"), "NameEmail", ()))


def is_url_or_address(value: object) -> bool:
    """Return whether ``value`` is a URL, ``NameEmail`` or IP address, all of which ``str()`` represents exactly."""
    return any(
        base.__module__ in {"pydantic.networks", "ipaddress"}
        or (base.__module__.startswith("pydantic_core") and base.__name__.endswith("Url"))
        for base in type(value).__mro__
    )


def make_secret_value_error(path: str) -> InvalidRequestError:
    """Build the error that rejects a secret value, such as a ``SecretStr``, at ``path``.

    Serializing the value would send asterisks, and unmasking it automatically could leak the secret.
    """
    return InvalidRequestError(
        path,
        "is a secret, such as SecretStr, and would be sent masked",
        "Omit it, or pass the result of get_secret_value(). In an email, also list the parameter in sensitive",
    )


def dump_model(path: str, model: Any) -> Any:
    """Convert a pydantic model to JSON-compatible values.

    Raises ``InvalidRequestError`` if serialization fails, would replace a secret with asterisks, or would omit expired
    attributes.
    """
    if "sqlalchemy.orm" in sys.modules:
        _refuse_expired_models(path, model)
    try:
        dumped = model.model_dump(mode="json", by_alias=True)
    except (TypeError, ValueError) as error:
        raise InvalidRequestError(
            path, f"pydantic cannot serialize {type(model).__name__}", 'Check that model_dump(mode="json") succeeds'
        ) from error
    # The output decides, because a model may exclude a secret or reveal it in a serializer.
    masks = _collect_masks(model)
    if masks:
        _reject_masks(path, dumped, masks)
    if _contains_scientific_notation(dumped):
        # Only the Python values distinguish a decimal from a string that looks like one. Some models, such as those
        # with a set of models, can be dumped only as JSON.
        with suppress(TypeError, ValueError):
            return _reformat_decimals(dumped, model.model_dump(mode="python", by_alias=True))
    return dumped


def _refuse_expired_models(path: str, model: object) -> None:
    """Raise ``InvalidRequestError`` if the model is, or contains, a SQLModel object with expired fields.

    ``model_dump()`` silently omits such fields. Only fields are followed, because relationships are not dumped.
    """
    seen: set[int] = set()
    pending: list[Any] = [model]
    while pending:
        value = pending.pop()
        if value is None or isinstance(value, (str, int, float)) or id(value) in seen:
            continue
        seen.add(id(value))
        if isinstance(value, dict):
            pending += value.values()
        elif isinstance(value, (list, tuple)):
            pending += value
        elif is_pydantic_model(value):
            # Reading an expired attribute with getattr() would query the database.
            loaded = getattr(value, "__dict__", {})
            fields = [name for name, field in getattr(type(value), "model_fields", {}).items() if not field.exclude]
            expired = getattr(loaded.get("_sa_instance_state"), "expired_attributes", ())
            missing = [name for name in fields if name in expired and name not in loaded]
            if missing:
                raise InvalidRequestError(
                    path,
                    f"{type(value).__name__} has expired attributes ({', '.join(missing)}), which would be missing",
                    "Call session.refresh() on the object first. A commit expires every object, and a flush expires "
                    "the values that the database generates",
                )
            pending += map(loaded.get, fields)


def _contains_scientific_notation(dumped: object) -> bool:
    if isinstance(dumped, dict):
        return any(map(_contains_scientific_notation, dumped.values()))
    if isinstance(dumped, list):
        return any(map(_contains_scientific_notation, dumped))
    return isinstance(dumped, str) and _SCIENTIFIC_NOTATION.fullmatch(dumped) is not None


def _reformat_decimals(dumped: Any, original: object) -> Any:
    """Return the JSON values ``dumped`` with their decimals in plain notation.

    ``original`` holds the same data as Python values. A value that a custom serializer has changed is left as it is.
    """
    if isinstance(original, Enum):
        original = original.value
    if isinstance(original, Decimal):
        return format_decimal(original) if dumped == str(original) else dumped
    if isinstance(dumped, dict) and isinstance(original, dict) and len(dumped) == len(original):
        pairs = zip(dumped.items(), original.values(), strict=True)
        return {key: _reformat_decimals(item, source) for (key, item), source in pairs}
    if isinstance(dumped, list) and isinstance(original, (set, frozenset)):
        # The two dumps may list the members of a set in different orders.
        decimals = {str(member): member for member in original if isinstance(member, Decimal)}
        return [_reformat_decimals(item, decimals.get(str(item))) for item in dumped]
    if isinstance(dumped, list) and isinstance(original, (list, tuple, deque)) and len(dumped) == len(original):
        return list(map(_reformat_decimals, dumped, original, strict=False))
    return dumped


def _collect_masks(model: object) -> set[str]:
    """Return the strings that pydantic substitutes for the secrets in a model."""
    masks: set[str] = set()
    seen: dict[int, object] = {}
    pending: list[Any] = [model]
    while pending:
        value = pending.pop()
        if value is None or isinstance(value, (str, int, float, type)) or id(value) in seen:
            continue
        seen[id(value)] = value
        if is_secret(value):
            masks |= {_DEFAULT_MASK, str(value)}
        elif isinstance(value, Mapping):
            pending += [*value, *value.values()]
        elif isinstance(value, (list, tuple, set, frozenset, deque)):
            pending += value
        elif is_pydantic_model(value):
            pending += [getattr(value, "__dict__", None), getattr(value, "model_extra", None)]
            pending += [getattr(value, name) for name in getattr(type(value), "model_computed_fields", ())]
        elif dataclasses.is_dataclass(value):
            pending += [getattr(value, field.name, None) for field in dataclasses.fields(value)]
    return masks - {""}


def _reject_masks(path: str, value: object, masks: set[str]) -> None:
    if isinstance(value, dict):
        for key, item in value.items():
            _reject_masks(path, key, masks)
            _reject_masks(f"{path}.{key}", item, masks)
    elif isinstance(value, list):
        for index, item in enumerate(value):
            _reject_masks(f"{path}[{index}]", item, masks)
    elif isinstance(value, str) and value in masks:
        raise make_secret_value_error(path)
