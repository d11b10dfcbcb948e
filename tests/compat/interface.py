"""Describes the Python API of whichever version of the package is on the import path.

Run as a script, it reads a JSON list of dotted names from standard input and prints their description as JSON.
"""

import dis
import inspect
import json
import sys
from annotationlib import Format, get_annotations
from collections.abc import Iterator
from contextlib import suppress
from importlib import import_module
from inspect import Parameter
from types import ModuleType
from typing import Any

Parameters = list[tuple[str, int, bool]]
"""Each parameter's name, its kind, and whether it has a default."""


def resolve(name: str) -> Any:
    """Import a dotted name. Raise ``LookupError`` if it does not exist."""
    parts = name.split(".")
    for count in range(len(parts), 0, -1):
        with suppress(ImportError, AttributeError):
            value = import_module(".".join(parts[:count]))
            for part in parts[count:]:
                value = getattr(value, part)
            return value
    raise LookupError(name)


def list_exports(module: ModuleType) -> list[str]:
    """Return the module's ``__all__``, or else the public classes and functions that it defines."""
    defined = [
        key
        for key, value in vars(module).items()
        if callable(value) and getattr(value, "__module__", None) == module.__name__
    ]
    return [key for key in getattr(module, "__all__", defined) if not key.startswith("_")]


def list_members(cls: type) -> Iterator[str]:
    """Yield the class's methods and attributes, including those that its constructor assigns."""
    yield from dir(cls)
    for base in cls.__mro__:
        yield from get_annotations(base, format=Format.FORWARDREF)
        if inspect.isfunction(constructor := vars(base).get("__init__")):
            yield from (each.argval for each in dis.get_instructions(constructor) if each.opname == "STORE_ATTR")


def list_parameters(value: Any) -> Parameters | None:
    """Return the parameters of a callable, or None if it has no signature."""
    try:
        parameters = inspect.signature(value, annotation_format=Format.FORWARDREF).parameters.values()
    except TypeError, ValueError:
        return None
    return [(each.name, int(each.kind), each.default is not each.empty) for each in parameters]


def describe(name: str) -> dict[str, Parameters | None]:
    """Map a name and its members to their parameters. Class members are written ``Class:member``."""
    try:
        value = resolve(name)
    except LookupError:
        return {}
    description = {name: list_parameters(value)}
    if isinstance(value, ModuleType):
        for key in list_exports(value):
            description |= describe(f"{name}.{key}")
    elif inspect.isclass(value):
        members = (key for key in list_members(value) if not key.startswith(("_", "test_")))
        description |= {f"{name}:{key}": list_parameters(getattr(value, key, None)) for key in members}
    return description


def is_compatible(old: Parameters, new: Parameters | None) -> bool:
    """Return whether every call that fits ``old`` passes the same values to the same parameters of ``new``."""
    if new is None:
        return False
    signature = inspect.Signature(
        [Parameter(name, kind, default=None if has_default else Parameter.empty) for name, kind, has_default in new]
    )
    named = [each for each in old if each[1] not in {Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD}]
    for passed in (named, [each for each in named if not each[2]]):
        for last_positional in (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD):
            positional = [name for name, kind, _ in passed if kind <= last_positional]
            try:
                bound = signature.bind(*positional, **{name: name for name, _, _ in passed if name not in positional})
            except TypeError:
                return False
            if any(bound.arguments.get(name, name) != name for name in positional):
                return False
    return True


def main() -> None:
    names: dict[str, Parameters | None] = {}
    for name in json.load(sys.stdin):
        names |= describe(name)
    print(json.dumps(names))


if __name__ == "__main__":
    main()
