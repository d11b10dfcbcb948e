"""Parse ``template.toml``, the manifest in a template's folder."""

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from datetime import date, time
from typing import Any, Final

from outbox_mail.config.files import parse_toml
from outbox_mail.mail.templates.data.parameters import (
    ParameterSpec,
    ParameterUpgrade,
    parse_parameter_specs,
    parse_parameter_upgrades,
)
from outbox_mail.mail.templates.data.typed_values import convert_scalar
from outbox_mail.mail.templates.names import PRERENDERED, RESERVED_NAMES, build_locale_chain

FILE_NAME: Final = "template.toml"
PRIORITY_PROBLEM: Final = "a template cannot set the priority, because workers read it after the email is queued"
PRIORITY_ADVICE: Final = f"Remove priority from {FILE_NAME}, and pass it wherever you enqueue this template"

_LINE_BREAK: Final = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028\u2029]")


@dataclass(frozen=True, slots=True)
class Manifest:
    """The settings from a template's ``template.toml`` file. Omitted values fall back to the global settings."""

    at_most_once: bool = False
    """Whether a message that may already have been delivered becomes FAILED instead of being retried.

    It is set by ``delivery = "at_most_once"``.
    """
    max_attempts: int | None = None
    sender: str | None = None
    reply_to: tuple[str, ...] = ()
    schema_version: int | None = None
    """The newest parameter schema version that the template supports."""
    inline_css: bool = True
    """Whether the CSS rules in body.html are moved into ``style`` attributes."""
    description: str = ""
    has_priority: bool = False
    """Whether the file sets ``priority``. Producers and checks refuse it, but stored templates must still render."""
    is_essential: bool = False
    """Whether the file sets ``essential``. Checks refuse it, but stored templates must keep their effect."""
    expires_after_seconds: float | None = None
    """A message expires this long after it was enqueued, or after ``send_at`` if that is later."""
    keep_days: float | None = None
    """The number of days to keep sent, failed and archived messages. A shorter global retention period applies
    first.
    """
    duplicate_rather_than_late: bool = False
    """Whether a message that may already have been delivered can fail over to another provider, risking a duplicate."""
    sensitive: frozenset[str] = frozenset()
    """The parameters that are masked when a message is viewed."""
    parameters: Mapping[str, ParameterSpec] | None = None
    """The declared parameters, or None to accept any."""
    upgrades: Mapping[int, ParameterUpgrade] = field(default_factory=dict)
    samples: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    tracking: bool | None = None
    """Whether the provider tracks opens and clicks, or None to leave that to the provider's own settings."""
    language: str | None = None
    """The language of the untranslated text, as a tag such as ``en``."""

    @property
    def all_sensitive_names(self) -> frozenset[str]:
        """The names of the sensitive parameters in all schema versions."""
        names = set(self.sensitive)
        for version in sorted(self.upgrades, reverse=True):
            names |= {old for old, new in self.upgrades[version].rename.items() if new in names}
        return frozenset(names)


PRERENDERED_MANIFEST: Final = Manifest(sensitive=frozenset({"subject", "content"}))
"""The manifest for prerendered emails. Their content is sensitive, as it may contain a password reset link."""
RESERVED_MANIFESTS: Final = dict.fromkeys(RESERVED_NAMES, Manifest()) | {PRERENDERED: PRERENDERED_MANIFEST}
"""The manifests of emails whose row holds their content, by template name."""


def parse_manifest(text: str) -> Manifest:
    """Parse the text of a ``template.toml`` file and return its settings.

    Raises ``ValueError`` with the name of the invalid key, or with the line number of a TOML syntax error.
    """
    try:
        table = parse_toml(text)
    except ValueError as error:
        raise ValueError(f"invalid TOML: {error}") from None
    values: dict[str, Any] = {
        "has_priority": table.pop("priority", None) is not None,
        "is_essential": table.pop("essential", None) is True,
    }
    for key, value in table.items():
        if key not in _KEYS:
            raise ValueError(f"unknown key {key!r}. Use {', '.join(sorted(_KEYS))}")
        field, check = _KEYS[key]
        try:
            values[field] = check(value)
        except ValueError as problem:
            raise ValueError(f"{key}: {problem}") from None
    return Manifest(**values)


def _parse_delivery_mode(value: object) -> bool:
    if not isinstance(value, str) or value not in {"at_most_once", "at_least_once"}:
        raise ValueError("must be 'at_most_once' or 'at_least_once'")
    return value == "at_most_once"


def _parse_text(value: object) -> str:
    if not isinstance(value, str) or len(value) > 1000:
        raise ValueError("must be a string of at most 1000 characters")
    return value


def _parse_language(value: object) -> str:
    if not isinstance(value, str) or not build_locale_chain(value):
        raise ValueError("must be a language tag such as 'en' or 'pt-BR'")
    return build_locale_chain(value)[0]


def _parse_seconds(value: object) -> float:
    if isinstance(value, bool) or not isinstance(value, (int, float)) or not 1 <= value <= 366 * 86_400:
        raise ValueError("must be a number of seconds, from 1 second to 1 year")
    return float(value)


def _parse_days(value: object) -> float:
    if isinstance(value, bool) or not isinstance(value, (int, float)) or not 0 < value <= 36_500:
        raise ValueError("must be a number of days above 0 and at most 36500")
    return float(value)


def _parse_sensitive_names(value: object) -> frozenset[str]:
    if not isinstance(value, list) or not all(isinstance(name, str) for name in value):
        raise ValueError('must be a list of names, such as ["code"]')
    return frozenset(value)


def _parse_samples(value: object) -> dict[str, dict[str, Any]]:
    if not isinstance(value, dict) or not all(isinstance(sample, dict) for sample in value.values()):
        raise ValueError("each sample must be a table of parameters, such as [samples.default]")
    return {name: {key: _convert_dates(item) for key, item in sample.items()} for name, sample in value.items()}


def _convert_dates(value: Any) -> Any:
    """Return the value with all TOML dates and times converted as if they had been enqueued."""
    if isinstance(value, dict):
        return {key: _convert_dates(item) for key, item in value.items()}
    if isinstance(value, list):
        return [_convert_dates(item) for item in value]
    if isinstance(value, (date, time)):
        return convert_scalar(value)
    return value


def _parse_bool(value: object) -> bool:
    if value is True or value is False:
        return value
    raise ValueError("must be true or false")


def _build_int_parser(maximum: int) -> Callable[[object], int]:
    def parse_int(value: object) -> int:
        if isinstance(value, bool) or not isinstance(value, int) or not 1 <= value <= maximum:
            raise ValueError(f"must be an integer from 1 to {maximum}")
        return value

    return parse_int


def _parse_address(value: object) -> str:
    if not isinstance(value, str) or "@" not in value or len(value) > 500 or _LINE_BREAK.search(value):
        raise ValueError("must be an address such as 'Shop <shop@example.com>'")
    return value.strip()


def _parse_addresses(value: object) -> tuple[str, ...]:
    return tuple(_parse_address(item) for item in (value if isinstance(value, list) else [value]))


_KEYS: Final[Mapping[str, tuple[str, Callable[[object], Any]]]] = {
    "delivery": ("at_most_once", _parse_delivery_mode),
    "description": ("description", _parse_text),
    "duplicate_rather_than_late": ("duplicate_rather_than_late", _parse_bool),
    "expires_after_seconds": ("expires_after_seconds", _parse_seconds),
    "inline_css": ("inline_css", _parse_bool),
    "keep_days": ("keep_days", _parse_days),
    "language": ("language", _parse_language),
    "max_attempts": ("max_attempts", _build_int_parser(100)),
    "parameters": ("parameters", lambda value: parse_parameter_specs(value, "parameters")),
    "sender": ("sender", _parse_address),
    "reply_to": ("reply_to", _parse_addresses),
    "samples": ("samples", _parse_samples),
    "schema_version": ("schema_version", _build_int_parser(32767)),
    "sensitive": ("sensitive", _parse_sensitive_names),
    "tracking": ("tracking", _parse_bool),
    "upgrade": ("upgrades", parse_parameter_upgrades),
}
