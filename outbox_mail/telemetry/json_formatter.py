"""A log record as one line of JSON. Written for speed: a worker writes one for each mail."""

from __future__ import annotations

import json
import logging
from datetime import UTC, datetime
from typing import Any, Final

from outbox_mail.telemetry.redact import redact, redact_text

# What every record has; the rest is what the caller passed as ``extra``.
_STANDARD: Final = frozenset(logging.makeLogRecord({}).__dict__) | {"message", "asctime", "taskName"}
_encode: Final = json.JSONEncoder(default=str, separators=(", ", ": ")).encode


class JsonLines(logging.Formatter):
    """Event, logger, level, fields, time; then a traceback, if there is one. Redacted, and bounded in size."""

    def format(self, record: logging.LogRecord) -> str:
        """One line."""
        line: dict[str, Any] = {
            "event": redact_text(record.getMessage()),
            "logger": record.name,
            "level": record.levelname.lower(),
        }
        for key, value in record.__dict__.items():
            if key not in _STANDARD:
                line[key] = redact(value, key)
        at = datetime.fromtimestamp(record.created, UTC).isoformat(timespec="microseconds")
        line["timestamp"] = f"{at.removesuffix('+00:00')}Z"
        if record.exc_info and record.exc_info[0] is not None:
            line["exception"] = redact_text(self.formatException(record.exc_info))
        return _encode(line)
