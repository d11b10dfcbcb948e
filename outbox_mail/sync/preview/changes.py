"""The items of a preview, and their lines in a CSV file."""

import json
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Final, Literal

from outbox_mail.sync.kinds import Ref

Action = Literal["create", "match", "update", "delete", "stop"]

CSV_COLUMNS: Final = (
    "action",
    "kind",
    "id",
    "account",
    "remote_id",
    "field",
    "row_value",
    "record_value",
    "is_written",
    "code",
    "reason",
)


@dataclass(frozen=True, slots=True, kw_only=True)
class FieldValues:
    """The two values of a field in a ``PlannedChange``."""

    row: Any
    """The row's value as the ``Api`` would receive it. A link to a record that has yet to be created is a ``Ref``."""
    record: Any
    """The record's value, or None if there is no record or the ``Api`` does not return the field."""
    is_written: bool
    """Whether the row's value would be written. Otherwise the record keeps its own."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PlannedChange:
    """The effect that a ``Sync`` would have on the record of one row."""

    action: Action
    """``"create"``, ``"match"``, ``"update"``, ``"delete"``, or ``"stop"`` if the row needs a person's attention."""
    kind: str
    """The name of the row's ``Kind``."""
    id: Any
    """The primary key of the row."""
    account: str | None = None
    """The row's account, or None."""
    remote_id: str | None = None
    """The id of the row's record, or None if none is known."""
    fields: Mapping[str, FieldValues] = frozendict()
    """The fields that would be written, by name. A match also has the differing fields that its record would keep."""
    code: str | None = None
    """The error code of a stop, such as ``"sync_ambiguous_record"``."""
    reason: str | None = None
    """The error message of a stop."""


def format_csv_lines(change: PlannedChange) -> Iterator[dict[str, str]]:
    """Yield a line for each field, or one line if there is none. The values are not yet escaped for spreadsheets."""
    names = ("action", "kind", "id", "account", "remote_id", "code", "reason")
    line = {name: str(value) for name in names if (value := getattr(change, name)) is not None}
    if not change.fields:
        yield line
    for name, values in change.fields.items():
        row, record = _format_value(values.row), _format_value(values.record)
        if row == record and change.action != "create":
            # The difference, such as that between "5" and 5, would be invisible.
            row, record = _format_json(values.row), _format_json(values.record)
        written = "yes" if values.is_written else "no"
        yield line | {"field": name, "row_value": row, "record_value": record, "is_written": written}


def _format_value(value: Any) -> str:
    if isinstance(value, Ref):
        return f"new {value.kind} {value.id}"
    if isinstance(value, bool | dict | list):
        return _format_json(value)
    return "" if value is None else str(value)


def _format_json(value: Any) -> str:
    return json.dumps(value, ensure_ascii=False, default=_format_value)
