"""Validate configuration with pydantic and translate its errors to ``ConfigurationError``.

Errors omit the rejected input, which may be a secret. Do not import this module from the enqueue or emit code, which
must work without pydantic.
"""

import re
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Annotated, Any, Final

from pydantic import (
    AfterValidator,
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    TypeAdapter,
    ValidationError,
    ValidationInfo,
    WrapValidator,
    model_validator,
)

from outbox_mail.config.secret_files import read_secret
from outbox_mail.config.toml_table import VARIABLE_PREFIX, describe_unset_variable, reject_unknown_keys
from outbox_mail.errors import ConfigurationError

_MESSAGES: Final = {
    "missing": "is required. Add the key",
    "bool_type": "must be true or false, without quotes",
    "tuple_type": 'must be a list, such as ["…"]',
    "too_short": "must not be empty. Add at least one entry",
    **dict.fromkeys(("string_type", "string_too_short"), "must be a non-empty string in quotes"),
    **dict.fromkeys(("dict_type", "model_type"), "must be a table. Use a [section] header or { key = value }"),
}
"""Error messages in TOML terminology that replace pydantic's default messages, keyed by pydantic error type."""


class ConfigTable(BaseModel):
    """The base model for TOML tables. Rejects unknown keys, unless a subclass sets ``extra="allow"``."""

    model_config = ConfigDict(frozen=True, defer_build=True, hide_input_in_errors=True)

    @model_validator(mode="before")
    @classmethod
    def _reject_unknown_keys(cls, table: Any) -> Any:
        if isinstance(table, Mapping) and cls.model_config.get("extra") != "allow":
            _call_as_validator(reject_unknown_keys, table, cls.model_fields)
        return table


def validate_config[T](
    schema: type[T], value: object, key: str = "", environment: Mapping[str, str] | None = None
) -> T:
    """Validate a configuration value against a model or annotated type, and return the converted value.

    Strings of the form ``env:NAME`` are looked up in ``environment``. Raises ``ConfigurationError`` for the first
    problem found. ``key`` identifies the value in that error message.
    """
    try:
        return TypeAdapter(schema).validate_python(value, context=environment or {})
    except ValidationError as error:
        problem = error.errors(include_input=False)[0]
    path = [part[:80] for part in (key, *problem["loc"]) if isinstance(part, str) and part not in {"", "[key]"}]
    # Tables are nested two levels deep, so the message reads "destinations.erp: events: ...".
    parts = (".".join(path[:2]), ".".join(path[2:]), describe_validation_error(problem))
    raise ConfigurationError(": ".join(filter(None, parts)))


def describe_validation_error(problem: Mapping[str, Any]) -> str:
    """Return the user-facing message for one item of ``ValidationError.errors()``."""
    return _MESSAGES.get(problem["type"], str(problem["msg"]).removeprefix("Value error, "))


def build_predicate_validator(predicate: Callable[[Any], object], message: str) -> AfterValidator:
    """Return a validator that fails with ``message`` unless ``predicate`` is true for the value."""

    def check(value: object) -> object:
        if not predicate(value):
            raise ValueError(message)
        return value

    return AfterValidator(check)


def build_choice_validator(allowed: Collection[str]) -> AfterValidator:
    """Return a validator that accepts only the strings in ``allowed``."""
    return build_predicate_validator(allowed.__contains__, f"must be one of {', '.join(allowed)}")


def is_slug(name: str, max_length: int) -> bool:
    """Return whether a name is short and made of lowercase letters, digits, hyphens and underscores."""
    return re.fullmatch(f"[a-z0-9][a-z0-9_-]{{0,{max_length - 1}}}", name) is not None


def build_slug_validator(max_length: int) -> AfterValidator:
    """Return a validator that accepts only short names made of lowercase letters, digits, hyphens and underscores."""
    return build_predicate_validator(
        lambda name: is_slug(name, max_length),
        f"invalid name. Use up to {max_length} lowercase letters, digits, '-' and '_'",
    )


def build_range_validator(lowest: float, highest: float, kind: str = "a number") -> WrapValidator:
    """Return a validator that accepts only numbers from ``lowest`` to ``highest``, inclusive."""

    def check(value: object, convert: Callable[[object], float]) -> float:
        try:
            if lowest <= (number := convert(value)) <= highest:
                return number
        except ValidationError:
            pass
        raise ValueError(f"must be {kind} from {lowest:.15g} to {highest:.15g}, without quotes")

    return WrapValidator(check)


def build_list_item_validator(check: Callable[[str], object]) -> AfterValidator:
    """Return a validator that calls ``check`` on each list item. A ``ConfigurationError`` makes validation fail."""

    def check_items(items: Iterable[str]) -> Iterable[str]:
        for item in items:
            _call_as_validator(check, item)
        return items

    return AfterValidator(check_items)


def _call_as_validator[T](function: Callable[..., T], *arguments: object) -> T:
    try:
        return function(*arguments)
    except ConfigurationError as error:
        # pydantic records the location of a ValueError, but lets other exceptions propagate.
        raise ValueError(str(error)) from None


def _resolve_env_reference(value: str, info: ValidationInfo) -> str:
    if not value.startswith(VARIABLE_PREFIX):
        return value
    name = value.removeprefix(VARIABLE_PREFIX).strip()
    if not (resolved := read_secret(info.context or {}, name)):
        raise ValueError(describe_unset_variable(name))
    return resolved


NonEmptyString = Annotated[str, Field(strict=True, min_length=1)]
ConfigString = Annotated[NonEmptyString, AfterValidator(_resolve_env_reference)]
"""A non-empty string. ``env:NAME`` is replaced with the value of the environment variable ``NAME``."""
OptionalConfigString = Annotated[str, AfterValidator(_resolve_env_reference)]
type OneOrMany[T] = Annotated[
    tuple[T, ...], BeforeValidator(lambda value: [value] if isinstance(value, str) else value)
]
"""A list in which a single string may be written without brackets."""
ConfigStrings = OneOrMany[ConfigString]
