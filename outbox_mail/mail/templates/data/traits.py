"""The traits of a value: what a template can observe of it in Python, but not in its JSON form.

Traits are a dict with any of these keys:

- ``attributes``: the ``name`` of an enum member, and its ``label`` if it has one, as Django's choices do.
- ``fields``: the field names of a named tuple.
- ``text``: the result of a container's own ``__str__``.
- ``counter``: true for a ``Counter``.
- ``default``: the value that a ``defaultdict`` gives for a missing key.

This module needs neither Jinja2 nor a database.
"""

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from enum import Enum
from types import MappingProxyType, NoneType
from typing import Any, Final

from outbox_mail.mail.templates.data.typed_values import DecimalText, ExactFloat, TypedText, unwrap_value
from outbox_mail.outbox.write.lazy_strings import is_string_like
from outbox_mail.outbox.write.text_encoding import replace_unstorable_characters

_DEFAULT_STR_METHODS: Final[tuple[object, ...]] = (object.__str__, MappingProxyType.__str__)
_MAX_NESTED_DEFAULTS: Final = 3
"""The limit on defaults that have defaults, because the factory of a tree never stops producing them."""


class RichValue:
    """A value that behaves as ``_plain``, and has traits too. Templates may read its public instance attributes."""

    _plain: Any = None
    _traits: Mapping[str, Any] = frozendict()


class RichContainer(RichValue):
    """A container that prints as the original did, if that had its own ``__str__``."""

    def __str__(self) -> str:
        return str(self._traits.get("text", self._plain))


class RichDict(RichContainer, dict[Any, Any]):
    """A mapping or dataclass with traits. Unlike in a ``defaultdict``, looking up a missing key does not add it."""

    def __missing__(self, key: Any) -> Any:
        if "default" not in self._traits:
            raise KeyError(key)
        return self._traits["default"]


class RichTuple(RichContainer, tuple[Any, ...]):  # noqa: SLOT001 - the fields are instance attributes
    """A sequence with traits."""


class _EnumText(RichValue, str):  # noqa: SLOT000 - as above
    pass


class _EnumInteger(RichValue, int):
    pass


class _EnumBoolean(RichValue, int):
    """Stands in for a subclass of ``bool``, which Python does not allow."""

    def __repr__(self) -> str:
        return repr(self._plain)


class _EnumFloat(RichValue, float):
    pass


class _EnumExactFloat(RichValue, ExactFloat):
    pass


class _EnumTypedText(RichValue, TypedText):
    pass


class _EnumDecimalText(RichValue, DecimalText):
    pass


_RICH_TYPES: Final[Mapping[type, Any]] = {
    dict: RichDict,
    list: RichTuple,
    str: _EnumText,
    NoneType: _EnumText,
    int: _EnumInteger,
    bool: _EnumBoolean,
    float: _EnumFloat,
    ExactFloat: _EnumExactFloat,
    TypedText: _EnumTypedText,
    DecimalText: _EnumDecimalText,
}


def read_traits(value: Any, depth: int = 0) -> dict[str, Any]:
    """Return the traits of an enum member, mapping, sequence or dataclass."""
    if isinstance(value, RichValue):
        return dict(value._traits)  # noqa: SLF001 - the underscore hides it from templates
    if isinstance(value, Enum):
        return {"attributes": _read_enum_attributes(value)}
    traits: dict[str, Any] = {}
    if isinstance(value, Sequence) and hasattr(value, "_fields"):
        traits["fields"] = list(value._fields)
    if isinstance(value, Counter):
        traits["counter"] = True
    # The template may never use these two, so an error in the application's code must not reject the email.
    if type(value).__str__ not in _DEFAULT_STR_METHODS:
        with suppress(Exception):
            traits["text"] = replace_unstorable_characters(str(value))
    if isinstance(value, defaultdict) and value.default_factory is not None and depth < _MAX_NESTED_DEFAULTS:
        with suppress(Exception):
            default = value.default_factory()
            if isinstance(default, defaultdict):
                default = apply_traits(dict(default), read_traits(default, depth + 1))
            traits["default"] = default
    return traits


def _read_enum_attributes(member: Enum) -> dict[str, Any]:
    attributes = {"name": member.name}
    label = getattr(member, "label", None)
    if is_string_like(label):
        attributes["label"] = replace_unstorable_characters(str(label))
    return attributes


def apply_traits(plain: Any, traits: Mapping[str, Any]) -> Any:
    """Return a value that behaves as ``plain`` and has the traits. A trait that does not fit is ignored."""
    if not traits or type(plain) not in _RICH_TYPES:
        return plain
    if traits.get("counter") and type(plain) is dict:
        return Counter(plain)
    attributes: dict[Any, Any] = {}
    if isinstance(traits.get("attributes"), dict):
        attributes = {**traits["attributes"], "value": plain}
    elif type(plain) not in {dict, list}:
        return plain
    if isinstance(traits.get("fields"), list) and type(plain) is list:
        attributes.update(zip(map(str, traits["fields"]), plain, strict=False))
    rich = _copy_as_rich_type(plain)
    vars(rich).update({name: value for name, value in attributes.items() if not name.startswith("_")})
    vars(rich).update(_plain=plain, _traits=traits)
    return rich


def _copy_as_rich_type(plain: Any) -> Any:
    rich_type = _RICH_TYPES[type(plain)]
    if isinstance(plain, TypedText):
        return rich_type(str(plain), unwrap_value(plain))
    if plain is None:
        return rich_type("")
    return rich_type(plain)


def strip_traits(value: Any) -> Any:
    """Return the value to which traits were applied, and any other value unchanged."""
    if isinstance(value, RichValue):
        return vars(value).get("_plain", value)  # The result of TypedText.lower() has no traits.
    return value
