"""Read typed values from a TOML table and reject unknown keys.

Errors name the key and the allowed values, but never show a value, which may be secret.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, Final

from outbox_mail.config.secret_files import read_secret
from outbox_mail.errors import ConfigurationError
from outbox_mail.text import did_you_mean

_VARIABLE: Final = "env:"


@contextmanager
def prefix_errors(location: str) -> Iterator[None]:
    """Prefix the message of any ``ConfigurationError`` raised in the block with its location."""
    try:
        yield
    except ConfigurationError as error:
        raise ConfigurationError(f"{location}{error}") from None


class TomlKeys:
    """A reader for a TOML table. Read each known key, then call ``refuse_the_rest`` to reject the others.

    Any string of the form ``env:NAME`` is replaced with the variable ``NAME`` from ``environment``.
    """

    def __init__(self, table: Mapping[str, Any], environment: Mapping[str, str]) -> None:
        self._unread = dict(table)
        self._environment = environment
        self._known: list[str] = []

    def text(self, key: str, default: str | None = None) -> str:
        """Read a string. Raises ``ConfigurationError`` if the key is missing and has no default."""
        value = self._take(key, default)
        if value is None:
            raise ConfigurationError(f"{key}: is required")
        return default if value is default else self._read(key, value)

    def texts(self, key: str, default: Sequence[str] | None = None) -> tuple[str, ...]:
        """Read a list of strings. A single string counts as a list of one."""
        value = self._take(key, default)
        if value is None:
            raise ConfigurationError(f"{key}: is required")
        if isinstance(value, str):
            value = [value]
        if not isinstance(value, Sequence):
            raise ConfigurationError(f'{key}: must be a list, such as {key} = ["…"]')
        return tuple(self._read(key, item) for item in value)

    def texts_by_name(self, key: str) -> dict[str, str]:
        """Read a table of strings, which is empty by default."""
        value = self._take(key, {})
        if not isinstance(value, Mapping):
            raise ConfigurationError(f'{key}: must be a table, such as {key} = {{ Name = "…" }}')
        return {name: self._read(f"{key}.{name[:80]}", text) for name, text in value.items()}

    def secrets(self, key: str) -> tuple[str, ...]:
        """Read an optional list of secrets, each of which must be an ``env:NAME`` reference."""
        value = self._unread.get(key, [])
        for item in [value] if isinstance(value, str) else value if isinstance(value, list) else ():
            if not isinstance(item, str) or not item.startswith(_VARIABLE):
                raise ConfigurationError(f'{key}: secrets must not be stored in the file. Use "env:NAME" and set NAME')
        return self.texts(key, ())

    def choice(self, key: str, allowed: Sequence[str], default: str) -> str:
        """Read a string that must be one of ``allowed``."""
        value = self.text(key, default)
        if value not in allowed:
            raise ConfigurationError(f"{key}: must be one of {', '.join(allowed)}")
        return value

    def flag(self, key: str, *, default: bool) -> bool:
        """Read a boolean."""
        value = self._take(key, default)
        if not isinstance(value, bool):
            raise ConfigurationError(f"{key}: must be true or false, without quotes")
        return value

    def number(self, key: str, default: float, *, lowest: float, highest: float) -> float:
        """Read a number between ``lowest`` and ``highest``, inclusive."""
        value = self._take(key, default)
        if isinstance(value, bool) or not isinstance(value, int | float) or not lowest <= value <= highest:
            raise ConfigurationError(f"{key}: must be a number from {lowest:g} to {highest:g}, without quotes")
        return value

    def refuse_the_rest(self, *, others: Collection[str] = ()) -> None:
        """Raise ``ConfigurationError`` if a key has not been read and is not in ``others``."""
        for key in self._unread.keys() - others:
            known = sorted({*self._known, *others})
            hint = did_you_mean(key, known)
            raise ConfigurationError(
                f"{key[:80]}: there is no such key. {hint and hint + ' '}Valid keys: {', '.join(known)}"
            )

    def _take(self, key: str, default: Any) -> Any:
        self._known.append(key)
        return self._unread.pop(key, default)

    def _read(self, key: str, value: object) -> str:
        if not isinstance(value, str) or not value:
            raise ConfigurationError(f"{key}: must be a non-empty string in quotes")
        if not value.startswith(_VARIABLE):
            return value
        name = value.removeprefix(_VARIABLE).strip()
        if not (found := read_secret(self._environment, name)):
            raise ConfigurationError(f"{key}: the variable {name[:80]} is not set. Set it in the environment")
        return found
