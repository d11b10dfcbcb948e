"""Reading what a TOML table says: each key by name, and none left over.

Every error names the key and what is allowed, and never shows a value that may hold a secret.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, Final

from outbox_mail.config.secret_files import secret_of
from outbox_mail.errors import ConfigurationError
from outbox_mail.text import did_you_mean

_VARIABLE: Final = "env:"


@contextmanager
def within(place: str) -> Iterator[None]:
    """A ``ConfigurationError`` from here says first where it is."""
    try:
        yield
    except ConfigurationError as error:
        raise ConfigurationError(f"{place}{error}") from None


class TomlKeys:
    """The keys of ``table``. Each that a reader knows is taken by name; ``refuse_the_rest`` refuses what is left.

    Every text may stand in ``environment`` instead: ``env:NAME`` is read from the variable ``NAME``.
    """

    def __init__(self, table: Mapping[str, Any], environment: Mapping[str, str]) -> None:
        self._left = dict(table)
        self._environment = environment
        self._known: list[str] = []

    def text(self, key: str, default: str | None = None) -> str:
        """Raises ``ConfigurationError`` when it is missing and has no default."""
        value = self._take(key, default)
        if value is None:
            raise ConfigurationError(f"{key}: it is missing")
        return default if value is default else self._read(key, value)

    def texts(self, key: str, default: Sequence[str] | None = None) -> tuple[str, ...]:
        """A list, or one text alone."""
        value = self._take(key, default)
        if value is None:
            raise ConfigurationError(f"{key}: it is missing")
        if isinstance(value, str):
            value = [value]
        if not isinstance(value, Sequence):
            raise ConfigurationError(f'{key}: it is no list. Write {key} = ["…"]')
        return tuple(self._read(key, one) for one in value)

    def texts_by_name(self, key: str) -> dict[str, str]:
        """A table of texts. Empty when it is not given."""
        value = self._take(key, {})
        if not isinstance(value, Mapping):
            raise ConfigurationError(f'{key}: it is no table. Write {key} = {{ Name = "…" }}')
        return {name: self._read(f"{key}.{name[:80]}", text) for name, text in value.items()}

    def secrets(self, key: str) -> tuple[str, ...]:
        """As ``texts``, for what must not stand in the file: each names its variable. Empty when it is not given."""
        value = self._left.get(key, [])
        for one in [value] if isinstance(value, str) else value if isinstance(value, list) else ():
            if not isinstance(one, str) or not one.startswith(_VARIABLE):
                raise ConfigurationError(f'{key}: a secret must not stand in the file. Write "env:NAME", and set NAME')
        return self.texts(key, ())

    def choice(self, key: str, allowed: Sequence[str], default: str) -> str:
        """One of ``allowed``."""
        value = self.text(key, default)
        if value not in allowed:
            raise ConfigurationError(f"{key}: it must be one of {', '.join(allowed)}")
        return value

    def flag(self, key: str, *, default: bool) -> bool:
        """True or false."""
        value = self._take(key, default)
        if not isinstance(value, bool):
            raise ConfigurationError(f"{key}: it must be true or false, without quotes")
        return value

    def number(self, key: str, default: float, *, lowest: float, highest: float) -> float:
        """A number within bounds."""
        value = self._take(key, default)
        if isinstance(value, bool) or not isinstance(value, int | float) or not lowest <= value <= highest:
            raise ConfigurationError(f"{key}: it must be a number from {lowest:g} to {highest:g}, without quotes")
        return value

    def refuse_the_rest(self, *, others: Collection[str] = ()) -> None:
        """Raise ``ConfigurationError`` for the first key that nobody asked for. ``others`` may stand there, too."""
        for key in self._left.keys() - others:
            known = sorted({*self._known, *others})
            hint = did_you_mean(key, known)
            raise ConfigurationError(
                f"{key[:80]}: there is no such key. {hint and hint + ' '}There are: {', '.join(known)}"
            )

    def _take(self, key: str, default: Any) -> Any:
        self._known.append(key)
        return self._left.pop(key, default)

    def _read(self, key: str, value: object) -> str:
        if not isinstance(value, str) or not value:
            raise ConfigurationError(f'{key}: it is no text. Write it in quotes: "…"')
        if not value.startswith(_VARIABLE):
            return value
        name = value.removeprefix(_VARIABLE).strip()
        if not (found := secret_of(self._environment, name)):
            raise ConfigurationError(f"{key}: the variable {name[:80]} is not set. Put the value into it")
        return found
