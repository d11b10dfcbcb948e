"""Formats log records as JSON lines. Optimised for speed, because a worker logs a record for every email."""

import json
import logging
from datetime import UTC, datetime
from typing import Any, Final

from outbox_mail.telemetry.redact import redact_fields
from outbox_mail.text import redact_text

# The standard record attributes. Any others were passed as ``extra``.
_STANDARD_ATTRIBUTES: Final = frozenset(logging.makeLogRecord({}).__dict__) | {"message", "asctime", "taskName"}
_encode: Final = json.JSONEncoder(default=str, separators=(", ", ": ")).encode


class JsonFormatter(logging.Formatter):
    """Formats a log record as a JSON object, with sensitive data redacted and long values truncated."""

    def format(self, record: logging.LogRecord) -> str:
        """Return ``record`` as one line of JSON."""
        return _encode(collect_log_fields(record))


def collect_log_fields(record: logging.LogRecord) -> dict[str, Any]:
    """Return the fields of a log record as a dictionary, with sensitive data redacted."""
    fields: dict[str, Any] = {
        "event": redact_text(record.getMessage()),
        "logger": record.name,
        "level": record.levelname.lower(),
    }
    fields |= redact_fields(record.__dict__, _STANDARD_ATTRIBUTES)
    at = datetime.fromtimestamp(record.created, UTC).isoformat(timespec="microseconds")
    fields["timestamp"] = f"{at.removesuffix('+00:00')}Z"
    if record.exc_info and record.exc_info[0] is not None:
        fields["exception"] = redact_text(logging.Formatter().formatException(record.exc_info))
    return fields
