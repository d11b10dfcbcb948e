"""Read typed values from a TOML table and reject unknown keys.

Errors name the key and the allowed values, but never show a value, which may be secret. Destination plug-ins import
this module without installing any extras, so it must not use pydantic.
"""

import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, Final

from outbox_mail.config.secret_files import read_secret
from outbox_mail.errors import ConfigurationError
from outbox_mail.text import suggest_close_match

VARIABLE_PREFIX: Final = "env:"


@contextmanager
def prefix_errors(location: str) -> Iterator[None]:
    """Prefix the message of any ``ConfigurationError`` raised in the ``with`` block with the given location."""
    try:
        yield
    except ConfigurationError as error:
        raise ConfigurationError(f"{location}{error}") from None


def describe_unset_variable(name: str) -> str:
    """Return the error message for an environment variable that is not set.

    An invalid variable name is not shown, because the user may have entered the secret instead of the name.
    """
    if re.fullmatch(r"[\w.-]{1,80}", name):
        return f"the environment variable {name} is not set. Set it for this process"
    return "invalid environment variable name. Give the variable's name instead of its value"


def reject_unknown_keys(keys: Iterable[str], known: Collection[str]) -> None:
    """Raise ``ConfigurationError``, with a spelling suggestion, for the first key that is not in ``known``."""
    for key in keys:
        if key not in known:
            advice = f"{suggest_close_match(key, known)} Valid keys: {', '.join(sorted(known))}"
            raise ConfigurationError(f"{key[:80]}: there is no such key. {advice.lstrip()}")


class TomlKeys:
    """Reads and validates the values in a TOML table.

    Read every supported key first, then call ``reject_unknown()`` to report any remaining keys. A string of the form
    ``env:NAME`` is replaced with the value of the environment variable ``NAME``.
    """

    def __init__(self, table: Mapping[str, Any], environment: Mapping[str, str]) -> None:
        self._unread = dict(table)
        self._environment = environment
        self._known: list[str] = []

    def text(self, key: str, default: str | None = None) -> str:
        """Return the string value of a key. Raises ``ConfigurationError`` if the key is missing and has no default."""
        value = self._pop_value(key, default)
        if value is None:
            raise ConfigurationError(f"{key}: is required. Add the key")
        return default if value is default else self._resolve_string(key, value)

    def texts(self, key: str, default: Sequence[str] | None = None) -> tuple[str, ...]:
        """Return the value of a key as a tuple of strings. The value may be a list or a single string."""
        value = self._pop_value(key, default)
        if value is None:
            raise ConfigurationError(f"{key}: is required. Add the key")
        if isinstance(value, str):
            value = [value]
        if not isinstance(value, Sequence):
            raise ConfigurationError(f'{key}: must be a list, such as ["…"]')
        return tuple(self._resolve_string(key, item) for item in value)

    def table(self, key: str) -> Mapping[str, Any] | None:
        """Return a nested table without resolving its values, or None if the key is missing."""
        value = self._pop_value(key, None)
        if value is not None and not isinstance(value, Mapping):
            raise ConfigurationError(f"{key}: must be a table. Use a [section] header or {{ key = value }}")
        return value

    def texts_by_name(self, key: str) -> dict[str, str]:
        """Read a nested table whose values are strings. Return an empty dict if the key is missing."""
        value = self.table(key) or {}
        return {name: self._resolve_string(f"{key}.{name[:80]}", text) for name, text in value.items()}

    def secrets(self, key: str) -> tuple[str, ...]:
        """Return the secrets listed under a key, resolving each ``env:NAME`` reference. Literal secrets are
        rejected.
        """
        value = self._unread.get(key, [])
        for item in [value] if isinstance(value, str) else value if isinstance(value, list) else ():
            if not isinstance(item, str) or not item.startswith(VARIABLE_PREFIX):
                raise ConfigurationError(f'{key}: secrets must not be stored in the file. Use "env:NAME" and set NAME')
        return self.texts(key, ())

    def choice(self, key: str, allowed: Sequence[str], default: str) -> str:
        """Return the string value of a key. Raises ``ConfigurationError`` if it is not one of the allowed choices."""
        value = self.text(key, default)
        if value not in allowed:
            raise ConfigurationError(f"{key}: must be one of {', '.join(allowed)}")
        return value

    def flag(self, key: str, *, default: bool) -> bool:
        """Return the boolean value of a key, or the default if the key is missing."""
        value = self._pop_value(key, default)
        if not isinstance(value, bool):
            raise ConfigurationError(f"{key}: must be true or false, without quotes")
        return value

    def number(self, key: str, default: float, *, lowest: float, highest: float) -> float:
        """Return the numeric value of a key. Raises ``ConfigurationError`` if it is outside the inclusive range."""
        value = self._pop_value(key, default)
        if isinstance(value, bool) or not isinstance(value, int | float) or not lowest <= value <= highest:
            raise ConfigurationError(f"{key}: must be a number from {lowest:.15g} to {highest:.15g}, without quotes")
        return value

    def integers(self, key: str) -> tuple[int, ...]:
        """Return the list of integers under a key, or an empty tuple if the key is missing."""
        value = self._pop_value(key, [])
        if not isinstance(value, list) or any(type(item) is not int for item in value):
            raise ConfigurationError(f"{key}: must be a list of integers, without quotes")
        return tuple(value)

    def reject_unknown(self, *, others: Collection[str] = ()) -> None:
        """Raise ``ConfigurationError`` if the table has a key that was never read. ``others`` lists keys to ignore."""
        reject_unknown_keys(self._unread, {*self._known, *others})

    def _pop_value(self, key: str, default: Any) -> Any:
        self._known.append(key)
        return self._unread.pop(key, default)

    def _resolve_string(self, key: str, value: object) -> str:
        if not isinstance(value, str) or not value:
            raise ConfigurationError(f"{key}: must be a non-empty string in quotes")
        if not value.startswith(VARIABLE_PREFIX):
            return value
        name = value.removeprefix(VARIABLE_PREFIX).strip()
        if not (found := read_secret(self._environment, name)):
            raise ConfigurationError(f"{key}: {describe_unset_variable(name)}")
        return found
