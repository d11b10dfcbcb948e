"""Formats log records as JSON lines. Optimised for speed, because a worker logs one per email."""

from __future__ import annotations

import json
import logging
from datetime import UTC, datetime
from typing import Any, Final

from outbox_mail.telemetry.redact import redact, redact_text

# The standard record attributes. Any others were passed as ``extra``.
_STANDARD_ATTRIBUTES: Final = frozenset(logging.makeLogRecord({}).__dict__) | {"message", "asctime", "taskName"}
_encode: Final = json.JSONEncoder(default=str, separators=(", ", ": ")).encode


class JsonFormatter(logging.Formatter):
    """Formats the event, logger, level, fields, time and any traceback, redacted and limited in size."""

    def format(self, record: logging.LogRecord) -> str:
        """Return ``record`` as one line of JSON."""
        line: dict[str, Any] = {
            "event": redact_text(record.getMessage()),
            "logger": record.name,
            "level": record.levelname.lower(),
        }
        for key, value in record.__dict__.items():
            if key not in _STANDARD_ATTRIBUTES:
                line[key] = redact(value, key)
        at = datetime.fromtimestamp(record.created, UTC).isoformat(timespec="microseconds")
        line["timestamp"] = f"{at.removesuffix('+00:00')}Z"
        if record.exc_info and record.exc_info[0] is not None:
            line["exception"] = redact_text(self.formatException(record.exc_info))
        return _encode(line)
