"""What is shown, and kept, in the place of a sensitive parameter."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from outbox_mail.mail.templates.manifest import Manifest
from outbox_mail.mail.templates.parameters import Kind

HIDDEN: Final = "(hidden)"

_STAND_INS: Final[Mapping[str, Any]] = {
    "url": "https://hidden.invalid/",
    "email": "hidden@hidden.invalid",
    "date": "2000-01-01",
    "datetime": "2000-01-01T00:00:00+00:00",
    "decimal": "0",
    "money": {"amount": "0", "currency": "XXX"},
}


def sensitive_names(manifest: Manifest, version: int) -> dict[str, str]:
    """Each sensitive name, and what it was called in rows from ``version`` on, with its name now."""
    names = {name: name for name in manifest.sensitive}
    for step in sorted(manifest.upgrades, reverse=True):
        if step >= version:
            names |= {old: names[new] for old, new in manifest.upgrades[step].rename.items() if new in names}
    return names


def stand_ins(manifest: Manifest, version: int, parameters: Mapping[str, Any]) -> dict[str, Any]:
    """For each of ``parameters`` that the template calls sensitive, something that tells nothing of it."""
    declared = manifest.parameters or {}
    return {
        name: stand_in(parameters[name], declared.get(known))
        for name, known in sensitive_names(manifest, version).items()
        if name in parameters
    }


def stand_in(value: Any, kind: Kind | None = None) -> Any:
    """Something of the same type that tells nothing of the value, so that the template still renders."""
    if kind is not None and kind.type in _STAND_INS:
        return _STAND_INS[kind.type]
    if isinstance(value, bool) or value is None:
        return None if value is None else False
    if isinstance(value, (int, float)):
        return 0
    if isinstance(value, str):
        return HIDDEN
    if isinstance(value, Mapping):
        # Names that nobody declared may be the secrets themselves, such as codes.
        fields = kind.fields or {} if kind is not None else {}
        return {name if name in fields else HIDDEN: stand_in(item, fields.get(name)) for name, item in value.items()}
    items = kind.items if kind is not None else None
    return [stand_in(item, items) for item in value[:1]]
