"""Validate template parameters against their declared types, and upgrade them from older schema versions.

This module needs neither Jinja2 nor a database. Its error messages never include parameter values.
"""

import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from datetime import date, datetime
from decimal import Decimal, InvalidOperation
from typing import Any, Final

from outbox_mail.config.timestamps import parse_timestamp
from outbox_mail.mail.urls import encode_url
from outbox_mail.outbox.write.json_scalars import to_json_scalar

MAX_DEPTH: Final = 10
_MAX_TEXT: Final = 4000

_NAME: Final = re.compile(r"[A-Za-z_][A-Za-z0-9_]{0,99}")
_CURRENCY: Final = re.compile(r"[A-Za-z]{3}")
_URL: Final = re.compile(r"(?:https?://|mailto:)[^\s<>\"']{1,4000}", re.IGNORECASE)
_URL_START: Final = re.compile(r"\s*+(?:https?://[^\s<>\"'/?#]++(?:[/?#]|\s*+$)|mailto:)", re.IGNORECASE)
_EMAIL: Final = re.compile(r"[^\s@<>,;]{1,64}@[^\s@<>,;]{1,253}")
_MAX_DIGITS: Final = 25
_SPEC_KEYS: Final = frozenset({"type", "optional", "default", "fields", "items", "description"})


@dataclass(frozen=True, slots=True)
class ParameterSpec:
    """The declared type of one template parameter, including the types of its object fields or list items."""

    type: str
    optional: bool = False
    default: Any = None
    has_default: bool = False
    fields: Mapping[str, ParameterSpec] | None = None
    items: ParameterSpec | None = None


_MONEY: Final = {"amount": ParameterSpec("decimal"), "currency": ParameterSpec("string")}


@dataclass(frozen=True, slots=True)
class ParameterProblem:
    """A template parameter that failed validation. ``missing`` is true if the parameter was not supplied at all."""

    path: str
    problem: str
    missing: bool = False


@dataclass(frozen=True, slots=True)
class ParameterUpgrade:
    """The steps that convert template parameters to the next schema version.

    Parameters are first renamed (``rename``), then added if absent (``set``), and finally removed (``drop``).
    """

    rename: Mapping[str, str] = field(default_factory=dict)
    set: Mapping[str, Any] = field(default_factory=dict)
    drop: tuple[str, ...] = ()

    def apply(self, parameters: Mapping[str, Any]) -> dict[str, Any]:
        """Return the template parameters converted to the next schema version."""
        renamed = {self.rename.get(name, name): value for name, value in parameters.items()}
        return {name: value for name, value in (dict(self.set) | renamed).items() if name not in self.drop}


def parse_parameter_specs(table: object, path: str, depth: int = 0) -> dict[str, ParameterSpec]:
    """Parse the parameter declarations of a ``template.toml`` file and return them by name.

    Raises ``ValueError`` if a declaration is invalid.
    """
    if not isinstance(table, dict):
        raise ValueError(f'{path}: must be a table of entries such as name = "string"')  # noqa: TRY004 - callers catch one type
    specs = {}
    for name, declared in table.items():
        if not _NAME.fullmatch(name):
            raise ValueError(
                f"{path}: {name[:50]!r} is not a valid variable name. "
                "Use letters, digits and underscores, starting with a letter"
            )
        specs[name] = _parse_spec(declared, f"{path}.{name}", depth)
    return specs


def _parse_spec(declared: object, path: str, depth: int) -> ParameterSpec:
    if depth > MAX_DEPTH:
        raise ValueError(
            f"{path}: the declaration is nested deeper than {MAX_DEPTH} levels. "
            "Declare fewer levels of fields and items"
        )
    table = {"type": declared} if isinstance(declared, str) else declared
    _validate_spec(table, path)
    assert isinstance(table, dict)  # noqa: S101 - checked above
    spec = ParameterSpec(
        table["type"],
        optional=table.get("optional", False) or "default" in table,
        default=table.get("default"),
        has_default="default" in table,
        fields=parse_parameter_specs(table["fields"], path, depth + 1) if "fields" in table else None,
        items=_parse_spec(table["items"], f"{path}[]", depth + 1) if "items" in table else None,
    )
    if spec.has_default and depth:
        raise ValueError(
            f"{path}: defaults are allowed only at the top level. Set optional = true and use the default() filter"
        )
    if spec.has_default:
        problem = next(_find_value_problems(spec, spec.default, path), None)
        if problem:
            raise ValueError(f"{problem.path}: the default {problem.problem}")
    return spec


def _validate_spec(table: object, path: str) -> None:
    problem = None
    if not isinstance(table, dict) or not isinstance(table.get("type"), str):
        problem = 'the declaration has no type. Use "string", or { type = "string", optional = true }'
    elif unknown := sorted(table.keys() - _SPEC_KEYS):
        problem = f"unknown key {unknown[0][:50]!r}. Use {', '.join(sorted(_SPEC_KEYS))}"
    elif table["type"] not in TYPES:
        problem = f"unknown type {table['type'][:50]!r}. Use {', '.join(sorted(TYPES))}"
    elif table.get("optional", False) not in (True, False):
        problem = "optional must be true or false"
    elif "fields" in table and table["type"] != "object":
        problem = 'only the type "object" can declare fields'
    elif "items" in table and table["type"] != "list":
        problem = 'only the type "list" can declare items'
    if problem:
        raise ValueError(f"{path}: {problem}")


def parse_parameter_upgrades(table: object) -> dict[int, ParameterUpgrade]:
    """Parse the ``[upgrade.N]`` tables of a ``template.toml`` file, and return them keyed by the version N.

    Raises ``ValueError`` if a table is invalid.
    """
    if not isinstance(table, dict):
        raise ValueError("must be a table such as [upgrade.1]")  # noqa: TRY004 - callers catch one type
    upgrades = {}
    for version, steps in table.items():
        if not version.isdecimal() or not 1 <= int(version) <= 32767:
            raise ValueError(f"{version[:50]!r} is not a valid version. Use [upgrade.1] to upgrade version 1 to 2")
        if not isinstance(steps, dict) or set(steps) - {"rename", "set", "drop"}:
            raise ValueError(f"{version}: an upgrade may contain only rename, set and drop as keys")
        rename, values, drop = steps.get("rename", {}), steps.get("set", {}), steps.get("drop", [])
        if not isinstance(rename, dict) or not all(isinstance(new, str) for new in rename.values()):
            raise ValueError(f'{version}.rename: expected {{ old = "new" }}')
        if not isinstance(values, dict):
            raise ValueError(f"{version}.set: expected {{ name = value }}")  # noqa: TRY004 - callers catch one type
        if not isinstance(drop, list) or not all(isinstance(name, str) for name in drop):
            raise ValueError(f'{version}.drop: expected ["name"]')
        upgrades[int(version)] = ParameterUpgrade(rename, values, tuple(drop))
    return upgrades


def upgrade_and_validate_parameters(
    declared: Mapping[str, ParameterSpec] | None,
    upgrades: Mapping[int, ParameterUpgrade],
    parameters: Mapping[str, Any],
    *,
    version: int,
    newest: int | None,
) -> tuple[dict[str, Any], ParameterProblem | None]:
    """Upgrade template parameters to the newest schema version, apply their defaults and validate them.

    Returns the resulting parameters and the first validation problem, which is None if they are valid. Undeclared
    parameters pass through. Nothing is validated if ``declared`` is None.
    """
    values = apply_upgrades(upgrades, parameters, version=version, newest=newest)
    if declared is None:
        return values, None
    return apply_defaults(declared, values), find_parameter_problem(declared, values)


def apply_upgrades(
    upgrades: Mapping[int, ParameterUpgrade], parameters: Mapping[str, Any], *, version: int, newest: int | None
) -> dict[str, Any]:
    """Return the parameters converted from the given schema version to the newest."""
    values = dict(parameters)
    for step in range(version, newest or version):
        if step in upgrades:
            values = upgrades[step].apply(values)
    return values


def apply_defaults(declared: Mapping[str, ParameterSpec], values: Mapping[str, Any]) -> dict[str, Any]:
    """Return the parameters with the declared default in place of each one that is missing or null."""
    result = dict(values)
    for name, spec in declared.items():
        if spec.has_default and _is_null(spec, values.get(name)):
            result[name] = spec.default
    return result


def _is_null(spec: ParameterSpec, value: object) -> bool:
    # Forms and Django's URLField store a missing URL as an empty string.
    if spec.type == "url" and isinstance(value, str):
        return not value.strip()
    return value is None


def find_parameter_problem(declared: Mapping[str, ParameterSpec], values: Mapping[str, Any]) -> ParameterProblem | None:
    """Return the first parameter that does not match its declaration, or None if all are valid."""
    return next(_find_field_problems(declared, values, "parameters"), None)


def get_field_specs(spec: ParameterSpec | None) -> Mapping[str, ParameterSpec]:
    """Return the declared fields of an object or of an amount of money. The result is empty if there are none."""
    if spec is None:
        return {}
    if spec.type == "money":
        return _MONEY
    return spec.fields or {}


def _find_field_problems(
    declared: Mapping[str, ParameterSpec], values: Mapping[str, Any], path: str
) -> Iterator[ParameterProblem]:
    for name, spec in declared.items():
        if name in values:
            yield from _find_value_problems(spec, values[name], f"{path}.{name}")
        elif not spec.optional:
            yield ParameterProblem(f"{path}.{name}", "is missing", missing=True)


def coerce_parameters(declared: Mapping[str, ParameterSpec], parameters: Mapping[str, Any]) -> dict[str, Any]:
    """Return the parameters with each declared value converted to the JSON type in which it will be stored.

    A ``Decimal`` becomes a number if it is declared as one and converts exactly. Other non-JSON values become strings.
    """
    return {
        name: _coerce_value(declared[name], value) if name in declared else value for name, value in parameters.items()
    }


def _coerce_value(spec: ParameterSpec, value: Any) -> Any:
    if value is None or isinstance(value, (str, int, float)):
        return value
    if type(value) is dict:
        return coerce_parameters(get_field_specs(spec), value)
    if type(value) in {list, tuple}:
        return [_coerce_value(spec.items, item) for item in value] if spec.items else value
    if isinstance(value, Decimal) and spec.type in {"integer", "number"}:
        return convert_to_exact_number(value)
    try:
        return to_json_scalar(value)
    except TypeError:
        return value  # enqueue reports the error.


def convert_to_exact_number(value: Decimal) -> int | float | str:
    """Return a decimal as an integer or a float, or as a string if neither can hold it exactly."""
    if not value.is_finite() or abs(value.adjusted()) > _MAX_DIGITS:
        return str(value)
    number = int(value) if value == value.to_integral_value() else float(value)
    return number if Decimal(str(number)) == value else str(value)


def _find_value_problems(spec: ParameterSpec, value: object, path: str) -> Iterator[ParameterProblem]:
    # A null string prints like an empty one, which is valid. A missing amount or link would make the email wrong.
    if _is_null(spec, value) and (spec.optional or spec.type == "string"):
        return
    description, is_valid = TYPES[spec.type]
    if value is None and not is_valid(value):
        yield ParameterProblem(path, "is null, but is not declared with optional = true or a default")
    elif not is_valid(value):
        yield ParameterProblem(path, f"is not {description}")
    elif spec.fields is not None and isinstance(value, Mapping):
        yield from _find_field_problems(spec.fields, value, path)
    elif spec.items is not None and isinstance(value, (list, tuple)):
        for index, item in enumerate(value):
            yield from _find_value_problems(spec.items, item, f"{path}[{index}]")


def _is_integer(value: object) -> bool:
    return isinstance(value, int) and not isinstance(value, bool)


def _is_number(value: object) -> bool:
    return isinstance(value, (int, float)) and not isinstance(value, bool)


def _is_decimal(value: object) -> bool:
    if _is_number(value):
        return True
    if not isinstance(value, str) or len(value) > 200:
        return False
    try:
        return Decimal(value.strip()).is_finite()
    except InvalidOperation:
        return False


def _is_money(value: object) -> bool:
    return (
        isinstance(value, Mapping)
        and _is_decimal(value.get("amount"))
        and isinstance(value.get("currency"), str)
        and _CURRENCY.fullmatch(value["currency"]) is not None
    )


def _is_date(value: object) -> bool:
    return _can_parse(date.fromisoformat, value) or (isinstance(value, date) and not isinstance(value, datetime))


def _is_datetime(value: object) -> bool:
    return isinstance(value, datetime) or (
        isinstance(value, str) and len(value) > 10 and _can_parse(parse_timestamp, value)
    )


def _can_parse(parse: Callable[[str], object], value: object) -> bool:
    if not isinstance(value, str) or len(value) > 50:
        return False
    try:
        parse(value)
    except ValueError:
        return False
    return True


def convert_to_url(text: str) -> str:
    """Percent-encode a URL that contains spaces, quotes or angle brackets, so that it is safe to print anywhere.

    An address that begins with ``www.`` gets the scheme ``https``, and blank text becomes empty. Other text is returned
    unchanged, including a URL whose host name has such characters.
    """
    if text.isspace():
        return ""
    # Other text with a dot may be a relative link, such as reset.php?token=1, which must not become a host name.
    if text.lstrip().lower().startswith("www."):
        text = f"https://{text.strip()}"
    if len(text) > _MAX_TEXT or _URL.fullmatch(text) or not _URL_START.match(text):
        return text
    return encode_url(text).replace("'", "%27")


def _is_url(value: object) -> bool:
    if not isinstance(value, str):
        return False
    url = convert_to_url(value)
    return len(url) <= _MAX_TEXT and _URL.fullmatch(url) is not None


def _build_regex_validator(pattern: re.Pattern[str]) -> Callable[[object], bool]:
    return lambda value: isinstance(value, str) and len(value) <= _MAX_TEXT and pattern.fullmatch(value) is not None


TYPES: Final[Mapping[str, tuple[str, Callable[[object], bool]]]] = {
    "any": ("anything", lambda _: True),
    "string": ("a string", lambda value: isinstance(value, str)),
    "integer": ("an integer", _is_integer),
    "number": ("a number", _is_number),
    "decimal": ("a decimal number or numeric string", _is_decimal),
    "boolean": ("true or false", lambda value: isinstance(value, bool)),
    "date": ("a date such as 2026-07-01", _is_date),
    "datetime": ("a time such as 2026-07-01T09:30:00+03:00", _is_datetime),
    "money": ('an amount with its currency, such as {"amount": "12.50", "currency": "TRY"}', _is_money),
    "url": ("a URL that starts with https://, http:// or mailto:", _is_url),
    "email": ("an address such as ayse@example.com", _build_regex_validator(_EMAIL)),
    "object": ("an object", lambda value: isinstance(value, Mapping)),
    "list": ("a list", lambda value: isinstance(value, (list, tuple))),
}
"""Maps each parameter type to its description for error messages and to its validation function."""
