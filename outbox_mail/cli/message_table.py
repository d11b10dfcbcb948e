"""The table of messages that ``list`` and ``events list`` print."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Final

from outbox_mail.cli.output import build_compactable_text, build_table, format_time
from outbox_mail.constants import APPLICATION_CANCEL_CODE
from outbox_mail.outbox.message_state import MessageState, Tone
from outbox_mail.outbox.status import Status

if TYPE_CHECKING:
    from rich.table import Table
    from rich.text import Text

    from outbox_mail.outbox.records import Outbox

_TONE_STYLES: Final = {Tone.GOOD: "green", Tone.INFO: "cyan", Tone.WARN: "yellow", Tone.BAD: "red", Tone.NEUTRAL: ""}
_MAX_ENTITY_ID_CHARS: Final = 11
_STATUS_TIMES: Final = {
    Status.PENDING: "due_at",
    Status.SENDING: "locked_at",
    Status.SENT: "sent_at",
    Status.FAILED: "failed_at",
}


def build_message_table(outbox: Outbox, messages: Sequence[Mapping[str, Any]]) -> Table:
    """Build a table that has one line for each message in a terminal of at least 80 columns."""
    rows = [_build_cells(outbox, message) for message in messages]
    columns = [name for name in rows[0] if name != "staging" or any(row[name] for row in rows)]
    # In a list of failures, the cause says more than the template or type.
    details = ("error", outbox.kind) if all(row["error"] for row in rows) else (outbox.kind, "error")
    # An event is recognised by its entity, and an email by its recipient and time.
    optional = [details[1], "staging", "failed", "created (UTC)"]
    if outbox.has_destinations:
        optional = [details[0], "when", *optional]
    return build_table(
        columns,
        [[row[name] for name in columns] for row in rows],
        right=("failed",),
        whole=("id", "status", "entity", "created (UTC)", "when", "staging"),
        shorten=("to", *details),
        optional=optional,
    )


def _build_cells(outbox: Outbox, message: Mapping[str, Any]) -> dict[str, Text | str]:
    target: dict[str, Text | str] = (
        {"to": message[outbox.provider_column], "entity": _build_entity_cell(message)}
        if outbox.has_destinations
        else {"to": _build_recipients_cell(message["to"])}
    )
    return {
        "id": str(message["id"]),
        "status": build_state_cell(message["state"]),
        outbox.kind: message[outbox.kind],
        **target,
        "created (UTC)": format_time(message["created_at"]),
        "when": _build_time_cell(message),
        "failed": str(message["attempt_count"] or ""),
        "error": _build_error_cell(message["error_code"]),
        "staging": message["staging"] or "",
    }


def build_state_cell(state: MessageState) -> Text:
    """Return the stored status with the state, such as ``SENT (bounced)``, or only ``BOUNCED`` if space is short."""
    name = state.label.upper()
    full = name if name == state.status else f"{state.status} ({name.lower()})"
    return build_compactable_text(full, name, _TONE_STYLES[state.tone])


def _build_error_cell(code: str | None) -> Text | str:
    if code == APPLICATION_CANCEL_CODE:
        return build_compactable_text(code, "by app")
    return code or ""


def _build_recipients_cell(to: Sequence[str]) -> Text | str:
    """Return the first recipient and the number of others. The display name is left out if space is short."""
    if not to:
        return "–"
    others = f" +{len(to) - 1}" if len(to) > 1 else ""
    return build_compactable_text(to[0] + others, to[0].rpartition("<")[2].removesuffix(">") + others)


def _build_entity_cell(message: Mapping[str, Any]) -> Text | str:
    """Return the entity and sequence number, such as ``order:42 #3``. If space is short, a long id loses its start."""
    if not message["entity_type"]:
        return "–"
    entity_id = message["entity_id"] or ""
    full = f"{message['entity_type']}:{entity_id}"
    if message["sequence"] is not None:
        full += f" #{message['sequence']}"
    if len(entity_id) > _MAX_ENTITY_ID_CHARS:
        entity_id = f"...{entity_id[-8:]}"
    return build_compactable_text(full, f"{message['entity_type']}:{entity_id}")


def _build_time_cell(message: Mapping[str, Any]) -> Text:
    column = _STATUS_TIMES[Status(message["status"])]
    # The due time of a held message does not tell when it will be sent.
    if message["hold_id"] is not None:
        column = "created_at"
    label = "cancelled" if message["error_code"] == APPLICATION_CANCEL_CODE else column.removesuffix("_at")
    full = f"{label} {format_time(message[column])}"
    return build_compactable_text(full, _format_short_age(message[column]))


def _format_short_age(moment: datetime) -> str:
    """Format a past time as an age that ``--since`` accepts, such as ``5m``, and a future time as ``in 2h``."""
    seconds = (datetime.now(UTC) - moment).total_seconds()
    prefix = "in " if seconds < 0 else ""
    for unit, size in (("d", 86_400), ("h", 3_600), ("m", 60), ("s", 1)):
        if abs(seconds) >= size:
            return f"{prefix}{abs(seconds) // size:.0f}{unit}"
    return "now"
