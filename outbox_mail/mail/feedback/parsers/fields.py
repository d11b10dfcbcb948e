"""Read the fields of a webhook notification, any of which may be missing, null or of an unexpected type."""

import hashlib
import json
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Any, Final
from uuid import UUID

from outbox_mail.mail.feedback.classifier import BounceLabel, classify_bounce
from outbox_mail.mail.feedback.model import FeedbackKind
from outbox_mail.mail.providers.http.forwarding import ID_FIELD

Notification = Mapping[str, Any]
"""One JSON object from the body of a webhook request."""

_PLAUSIBLE_YEARS: Final = range(2000, 2200)


def read_value(source: object, *path: str) -> Any:
    """Return the value at a path of keys in nested objects, or None if the path does not exist."""
    for key in path:
        source = source.get(key) if isinstance(source, Mapping) else None
    return source


def read_text(source: object, *path: str) -> str:
    """Return the string or number at a path as text, or an empty string if there is none."""
    value = read_value(source, *path)
    return str(value) if type(value) in {str, int, float} else ""


def require_text(source: object, *path: str) -> str:
    """Return the text at a path. Raises ``ValueError``, which names the field, if there is none."""
    if text := read_text(source, *path).strip():
        return text
    raise ValueError(f"{'.'.join(path)} is missing")


def read_list(source: object, *path: str) -> list[Any]:
    """Return the array at a path, or an empty list if there is none."""
    value = read_value(source, *path)
    return value if isinstance(value, list) else []


def read_time(source: object, *path: str) -> datetime | None:
    """Return the Unix or ISO 8601 time at a path, or None if it is missing or implausible."""
    text = read_text(source, *path)
    try:
        found = datetime.fromisoformat(text) if ":" in text else datetime.fromtimestamp(float(text), UTC)
    except ValueError, OverflowError, OSError:
        return None
    return found.replace(tzinfo=found.tzinfo or UTC) if found.year in _PLAUSIBLE_YEARS else None


def read_message_id(metadata: object) -> UUID | None:
    """Return the outbox's id for the email from the metadata that was sent with it, or None if there is none."""
    value = read_value(metadata, ID_FIELD)
    # SES returns each tag as a list of values.
    if isinstance(value, list) and value:
        value = value[0]
    try:
        return UUID(value) if isinstance(value, str) else None
    except ValueError:
        return None


def parse_embedded_json(text: str) -> Any:
    """Parse JSON that a notification contains as a string. Return None if it is not valid JSON."""
    try:
        return json.loads(text)
    except ValueError, RecursionError:
        return None


def compute_event_key(content: object) -> str:
    """Derive an event key from the content of a notification that has no id of its own."""
    return hashlib.sha256(json.dumps(content, sort_keys=True).encode()).hexdigest()[:32]


def resolve_kind(reported: FeedbackKind | BounceLabel, status: str, diagnostic: str) -> FeedbackKind:
    """Return the kind of a notification. A provider's label for a bounce is only evidence for the classifier."""
    if isinstance(reported, FeedbackKind):
        return reported
    return classify_bounce(status=status, diagnostic=diagnostic, label=reported)
