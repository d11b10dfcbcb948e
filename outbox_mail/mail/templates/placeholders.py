"""Placeholders that are displayed and stored instead of sensitive parameters."""

from collections.abc import Mapping
from typing import Any, Final

from outbox_mail.mail.templates.data.parameters import ParameterSpec
from outbox_mail.mail.templates.manifest import Manifest

HIDDEN: Final = "(hidden)"

_PLACEHOLDERS: Final[Mapping[str, Any]] = {
    "url": "https://hidden.invalid/",
    "email": "hidden@hidden.invalid",
    "date": "2000-01-01",
    "datetime": "2000-01-01T00:00:00+00:00",
    "decimal": "0",
    "money": {"amount": "0", "currency": "XXX"},
}


def build_sensitive_name_map(manifest: Manifest, version: int) -> dict[str, str]:
    """Return a dict that maps the current and former names of each sensitive parameter to its current name.

    Only names that were used in the given schema version or later are included.
    """
    names = {name: name for name in manifest.sensitive}
    for step in sorted(manifest.upgrades, reverse=True):
        if step >= version:
            names |= {old: names[new] for old, new in manifest.upgrades[step].rename.items() if new in names}
    return names


def build_placeholders(manifest: Manifest, version: int, parameters: Mapping[str, Any]) -> dict[str, Any]:
    """Return a dict of placeholder values for the supplied parameters that the template marks as sensitive."""
    declared = manifest.parameters or {}
    return {
        name: build_placeholder(parameters[name], declared.get(current_name))
        for name, current_name in build_sensitive_name_map(manifest, version).items()
        if name in parameters
    }


def build_placeholder(value: Any, spec: ParameterSpec | None = None) -> Any:
    """Return a placeholder of the same type as the sensitive value, so that the template still renders."""
    if spec is not None and spec.type in _PLACEHOLDERS:
        return _PLACEHOLDERS[spec.type]
    if isinstance(value, bool) or value is None:
        return None if value is None else False
    if isinstance(value, (int, float)):
        return 0
    if not isinstance(value, (Mapping, list, tuple)):
        return HIDDEN
    if isinstance(value, Mapping):
        # Mask undeclared keys too, since they may themselves be secrets such as codes.
        fields = spec.fields if spec is not None and spec.fields else {}
        return {
            name if name in fields else HIDDEN: build_placeholder(item, fields.get(name))
            for name, item in value.items()
        }
    items = spec.items if spec is not None else None
    return [build_placeholder(item, items) for item in value[:1]]
