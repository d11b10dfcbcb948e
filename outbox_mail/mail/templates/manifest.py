"""What a template says about itself, in ``template.toml`` beside its files."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from datetime import date, time
from typing import Any, Final

from outbox_mail.config.files import values_of_toml
from outbox_mail.constants import Priority
from outbox_mail.mail.templates.parameters import Kind, Upgrade, kinds_from_toml, upgrades_from_toml

FILE_NAME: Final = "template.toml"

_LINE_BREAK: Final = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028\u2029]")


@dataclass(frozen=True, slots=True)
class Manifest:
    """A template's own settings; what is not there is left to the service's settings."""

    at_most_once: bool = False
    """``delivery = "at_most_once"``: an unknown outcome ends FAILED instead of being tried again."""
    max_attempts: int | None = None
    sender: str | None = None
    reply_to: tuple[str, ...] = ()
    schema_version: int | None = None
    """The newest shape of parameters that the template reads."""
    inline_css: bool = True
    """Whether the styles of body.html go into ``style`` attributes."""
    description: str = ""
    priority: Priority | None = None
    expires_after_seconds: float | None = None
    """Worthless so long after it was asked for, or wanted (``send_at``)."""
    keep_days: float | None = None
    """Finished messages go after so long, if retention does not remove them earlier; archived copies, too."""
    duplicate_rather_than_late: bool = False
    """An unknown outcome at one provider does not keep it from the others."""
    sensitive: frozenset[str] = frozenset()
    """Parameters that nobody is shown who only looks."""
    parameters: Mapping[str, Kind] | None = None
    """What is declared; None: nothing is, and anything goes."""
    upgrades: Mapping[int, Upgrade] = field(default_factory=dict)
    samples: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)

    @property
    def hidden(self) -> frozenset[str]:
        """The sensitive parameters by every name that a row of any version may have them under."""
        names = set(self.sensitive)
        for version in sorted(self.upgrades, reverse=True):
            names |= {old for old, new in self.upgrades[version].rename.items() if new in names}
        return frozenset(names)


OF_READY_MADE: Final = Manifest(sensitive=frozenset({"subject", "content"}))
"""Of mails that their producers composed: a link in them may reset a password."""


def parse_manifest(text: str) -> Manifest:
    """Raises ``ValueError`` that names the key, or the line where the TOML is broken."""
    try:
        table = values_of_toml(text)
    except ValueError as error:
        raise ValueError(f"it is not TOML: {error}") from None
    values: dict[str, Any] = {}
    for key, value in table.items():
        if key not in _KEYS:
            raise ValueError(f"there is no key {key!r}. Use {', '.join(sorted(_KEYS))}")
        field, check = _KEYS[key]
        try:
            values[field] = check(value)
        except ValueError as problem:
            raise ValueError(f"{key}: {problem}") from None
    return Manifest(**values)


def _delivery(value: object) -> bool:
    if not isinstance(value, str) or value not in {"at_most_once", "at_least_once"}:
        raise ValueError("it is neither 'at_most_once' nor 'at_least_once'")
    return value == "at_most_once"


def _text(value: object) -> str:
    if not isinstance(value, str) or len(value) > 1000:
        raise ValueError("it is no text of 1000 characters at most")
    return value


def _priority(value: object) -> Priority:
    if not isinstance(value, str) or value.upper() not in Priority.__members__:
        raise ValueError("it is none of 'high', 'normal' and 'bulk'")
    return Priority[value.upper()]


def _seconds(value: object) -> float:
    if isinstance(value, bool) or not isinstance(value, (int, float)) or not 1 <= value <= 366 * 86_400:
        raise ValueError("it is no number of seconds from 1 to a year")
    return float(value)


def _days(value: object) -> float:
    if isinstance(value, bool) or not isinstance(value, (int, float)) or not 0 < value <= 36_500:
        raise ValueError("it is no number of days above 0, and 36500 at most")
    return float(value)


def _sensitive(value: object) -> frozenset[str]:
    if not isinstance(value, list) or not all(isinstance(name, str) for name in value):
        raise ValueError('it is no list of names. Write ["code"]')
    return frozenset(value)


def _samples(value: object) -> dict[str, dict[str, Any]]:
    if not isinstance(value, dict) or not all(isinstance(sample, dict) for sample in value.values()):
        raise ValueError("write [samples.default] with the parameters below it")
    return {name: {key: _as_json(item) for key, item in sample.items()} for name, sample in value.items()}


def _as_json(value: Any) -> Any:
    """As a row would hold it: TOML has dates, JSON has not."""
    if isinstance(value, dict):
        return {key: _as_json(item) for key, item in value.items()}
    if isinstance(value, list):
        return [_as_json(item) for item in value]
    return value.isoformat() if isinstance(value, (date, time)) else value


def _switch(value: object) -> bool:
    if value is True or value is False:
        return value
    raise ValueError("it is neither true nor false")


def _whole(most: int) -> Callable[[object], int]:
    def check(value: object) -> int:
        if isinstance(value, bool) or not isinstance(value, int) or not 1 <= value <= most:
            raise ValueError(f"it is not a whole number from 1 to {most}")
        return value

    return check


def _address(value: object) -> str:
    if not isinstance(value, str) or "@" not in value or len(value) > 500 or _LINE_BREAK.search(value):
        raise ValueError("it is not an address such as 'Shop <shop@example.com>'")
    return value.strip()


def _addresses(value: object) -> tuple[str, ...]:
    return tuple(_address(item) for item in (value if isinstance(value, list) else [value]))


_KEYS: Final[Mapping[str, tuple[str, Callable[[object], Any]]]] = {
    "delivery": ("at_most_once", _delivery),
    "description": ("description", _text),
    "duplicate_rather_than_late": ("duplicate_rather_than_late", _switch),
    "expires_after_seconds": ("expires_after_seconds", _seconds),
    "inline_css": ("inline_css", _switch),
    "keep_days": ("keep_days", _days),
    "max_attempts": ("max_attempts", _whole(100)),
    "parameters": ("parameters", lambda value: kinds_from_toml(value, "parameters")),
    "priority": ("priority", _priority),
    "sender": ("sender", _address),
    "reply_to": ("reply_to", _addresses),
    "samples": ("samples", _samples),
    "schema_version": ("schema_version", _whole(32767)),
    "sensitive": ("sensitive", _sensitive),
    "upgrade": ("upgrades", upgrades_from_toml),
}
