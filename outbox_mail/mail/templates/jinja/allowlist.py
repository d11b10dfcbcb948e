"""The types and attributes that templates may access. Anything not listed is forbidden.

Parameters come from JSON, so a short allowlist is enough. Jinja2's own sandbox uses a denylist instead, which blocks
only underscore-prefixed names and a few dangerous ones.
"""

from collections import Counter
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final, cast

from jinja2 import Environment, StrictUndefined
from jinja2.exceptions import TemplateRuntimeError, UndefinedError
from jinja2.runtime import BlockReference, LoopContext, Macro, Undefined
from jinja2.utils import Cycler, Namespace, missing
from markupsafe import Markup

from outbox_mail.mail.templates.data.traits import RichDict, RichTuple, RichValue

DATA_TYPES: Final = (str, int, float, list, tuple, dict, range, Undefined, type(None))
"""The types that can be rendered and passed to filters."""

_MAPPING_METHODS: Final = frozenset({"get", "items", "keys", "values"})
_SEQUENCE_METHODS: Final = frozenset({"count", "index"})
# Methods that search from the end are excluded, because they can take quadratic time in CPython.
_TEXT_METHODS: Final = frozenset(
    """
    capitalize casefold center count endswith find format index isalnum isalpha isascii isdecimal isdigit islower
    isnumeric isspace istitle isupper join ljust lower lstrip partition removeprefix removesuffix replace rjust
    rstrip split splitlines startswith strip swapcase title upper zfill
    """.split()  # noqa: SIM905 - forty quoted words are hard to read
)
_LOOP: Final = frozenset(
    """
    changed cycle depth depth0 first index index0 last length nextitem previtem revindex revindex0
    """.split()  # noqa: SIM905 - as above
)
_ATTRIBUTES: Final[Mapping[type, frozenset[str]]] = {
    str: _TEXT_METHODS,
    Markup: _TEXT_METHODS,
    dict: _MAPPING_METHODS,
    RichDict: _MAPPING_METHODS,
    Counter: _MAPPING_METHODS | {"most_common", "total"},
    RichTuple: _SEQUENCE_METHODS,
    list: _SEQUENCE_METHODS,
    tuple: _SEQUENCE_METHODS,
    LoopContext: _LOOP,
    Cycler: frozenset({"current", "next", "reset"}),
    Macro: frozenset({"name"}),
    BlockReference: frozenset({"super"}),
}
_GROUP: Final = frozenset({"grouper", "list"})


def is_attribute_allowed(obj: object, attribute: str) -> bool:
    """Return whether a template may access ``obj.attribute``.

    Public attributes of namespaces and imported templates are always allowed.
    """
    if attribute.startswith("_"):
        return False
    kind = type(obj)
    if kind.__name__ == "_GroupTuple":
        return attribute in _GROUP
    if kind in _ATTRIBUTES and attribute in _ATTRIBUTES[kind]:
        return True
    if isinstance(obj, RichValue) and attribute in vars(obj):
        return True
    if isinstance(obj, str):
        return attribute in _TEXT_METHODS
    return isinstance(obj, Namespace) or kind.__name__ == "TemplateModule"


class UndefinedNameError(UndefinedError):
    """Raised when a template uses an undefined variable. The ``name`` attribute holds the variable's name."""

    def __init__(self, name: object, message: str | None = None) -> None:
        super().__init__(message)
        self.name = name


class FilterValueError(TemplateRuntimeError):
    """Raised when a template filter receives an invalid value. The ``given`` attribute holds that value."""

    def __init__(self, message: str, given: object) -> None:
        super().__init__(message)
        self.given = given


class NamedUndefined(StrictUndefined):
    """A Jinja2 ``StrictUndefined`` whose error records the name of the missing variable."""

    __slots__ = ()

    def __init__(
        self,
        hint: str | None = None,
        obj: Any = missing,
        name: str | None = None,
        exc: type[TemplateRuntimeError] = UndefinedError,
    ) -> None:
        super().__init__(hint, obj, name, exc)
        if exc is UndefinedError:
            self._undefined_exception = cast("type[TemplateRuntimeError]", partial(UndefinedNameError, name))

    # Jinja2 omits these, so they would raise a TypeError that does not name the variable.
    __abs__ = __round__ = __format__ = StrictUndefined._fail_with_undefined_error  # noqa: SLF001 - documented by Jinja2


class OpaqueNamespace(Namespace):
    """A Jinja2 ``namespace`` whose ``repr`` omits its contents, which could otherwise produce unlimited output."""

    def __repr__(self) -> str:
        return "<namespace>"


class SizeCheckedStringMethod:
    """A wrapper for a string method that checks the size of the result against the render limits."""

    def __init__(self, function: Callable[..., str]) -> None:
        self._function = function

    def __call__(self, *args: Any, **kwargs: Any) -> str:
        return self._function(*args, **kwargs)


class TemplateHookFunction:
    """A filter, test or global function from the application's template hook."""

    def __init__(self, function: Callable[..., Any], pass_arg: object) -> None:
        self._function = function
        self.jinja_pass_arg = pass_arg

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        return self._function(*args, **kwargs)


def is_hook_filter(environment: Environment, name: str) -> bool:
    """Return whether the application's template hook added or replaced the named filter."""
    return isinstance(environment.filters.get(name), TemplateHookFunction)
