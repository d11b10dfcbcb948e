"""The list of names and values that ``show`` and ``events show`` print."""

import json
from collections.abc import Iterator, Mapping
from datetime import datetime
from typing import Any, Final

lazy from rich.text import Text

from outbox_mail.cli.output import escape_control_characters, format_json, format_time
from outbox_mail.constants import Priority
lazy from outbox_mail.operations.messages.displayed_fields import select_displayed_fields

_SHOWN_IN_TIMELINE: Final = frozenset({"claims", "locked_at", "published_at", "routed_at"})
_DEFAULTS: Final = {"priority": Priority.NORMAL, "schema_version": 1, "version": 1}
_LABELS: Final = {"reap_count": "interrupted_attempts", "seq": "sequence"}


def format_columns(row: Mapping[str, Any]) -> Iterator[tuple[str, Text | str]]:
    """Yield the label and formatted value of each column, except those that would tell the reader nothing new."""
    for name, value in select_displayed_fields(row).items():
        if name in _SHOWN_IN_TIMELINE or value == _DEFAULTS.get(name):
            continue
        if name == "priority":
            yield name, Priority(value).name.lower()
        else:
            yield _LABELS.get(name, name), _format_value(value)


def _format_value(value: object) -> Text | str:
    if isinstance(value, datetime):
        return f"{format_time(value)} UTC"
    if isinstance(value, list) and all(isinstance(item, str) for item in value):
        return _format_lines(value)
    if isinstance(value, dict | list):
        indented = json.dumps(json.loads(format_json(value)), indent=2, ensure_ascii=False)
        return _format_lines(indented.split("\n"))
    return str(value)


def _format_lines(lines: list[str]) -> Text:
    return Text("\n".join(escape_control_characters(line) for line in lines))
