"""Configures all logging in the process, as JSON lines or human-readable text."""

from __future__ import annotations

import logging
import os
import sys
from collections.abc import MutableMapping
from typing import TYPE_CHECKING, Any, Final, Literal, TextIO

from outbox_mail.telemetry.escape import safe
from outbox_mail.telemetry.json_formatter import JsonFormatter
from outbox_mail.telemetry.redact import redact, redact_text

if TYPE_CHECKING:
    from structlog.typing import Processor

# These keys are set by the logging setup and never contain untrusted data.
_TRUSTED_KEYS: Final = frozenset({"level", "logger", "timestamp"})
_NOISY_LOGGERS: Final = ("fsspec", "asyncio", "urllib3", "botocore", "s3transfer")


class _LockFreeHandler(logging.StreamHandler[TextIO]):
    """Writes each record with one system call and no lock, to avoid contention between worker threads.

    Writes are atomic for files, and up to ``PIPE_BUF`` bytes for pipes. Longer lines may interleave, as they can
    between processes.
    """

    def __init__(self, stream: TextIO) -> None:
        super().__init__(stream)
        self._encoding = getattr(stream, "encoding", None) or "utf-8"
        try:
            self._file = int(stream.fileno())
        except (AttributeError, OSError, TypeError, ValueError):
            # A replacement for standard error may have no file descriptor.
            self._file = -1

    def handle(self, record: logging.LogRecord) -> bool:
        """Write ``record``, deferring to the base class if there are filters or no file descriptor."""
        if self._file < 0 or self.filters:
            return bool(super().handle(record))
        try:
            line = f"{self.format(record)}{self.terminator}".encode(self._encoding, "backslashreplace")
            while line:
                line = line[os.write(self._file, line) :]
        except Exception:  # noqa: BLE001 - a program must not fail because it can't log
            self.handleError(record)
        return True


def configure_logging(
    level: str = "INFO",
    log_format: Literal["json", "console"] = "json",
    stream: TextIO | None = None,
) -> None:
    """Replace the root logger's handlers with one that writes a line per record to ``stream`` (default: stderr).

    ``event`` holds a static name for this library's records, and the message for those of other libraries. Secrets,
    addresses and bodies are redacted by key and by pattern, including in tracebacks. Redaction is only a safety net;
    such data should never be logged.
    """
    out = stream or sys.stderr
    # sys.stderr is None if the process was started with it closed.
    handler = _LockFreeHandler(out) if out else logging.NullHandler()
    handler.setFormatter(
        JsonFormatter() if log_format == "json" else _build_console_formatter(colors=bool(out) and out.isatty())
    )
    root = logging.getLogger()
    for old in root.handlers[:]:
        root.removeHandler(old)
    root.addHandler(handler)
    root.setLevel(level)
    for name in _NOISY_LOGGERS:
        logging.getLogger(name).setLevel(max(logging.WARNING, root.level))
    logging.captureWarnings(capture=True)
    # Neither format shows these fields, so avoid looking them up for each record.
    logging.logThreads = logging.logProcesses = logging.logMultiprocessing = False


def _build_console_formatter(*, colors: bool) -> logging.Formatter:
    import structlog  # noqa: PLC0415 - it loads rich and more, which no service needs

    before: list[Processor] = [
        structlog.stdlib.add_logger_name,
        structlog.stdlib.add_log_level,
        structlog.stdlib.ExtraAdder(),
        structlog.processors.TimeStamper(fmt="iso", utc=True),
    ]
    end: list[Processor] = [
        structlog.stdlib.ProcessorFormatter.remove_processors_meta,
        structlog.processors.format_exc_info,
        _redact_event,
        _escape_event,
        structlog.dev.ConsoleRenderer(colors=colors),
    ]
    return structlog.stdlib.ProcessorFormatter(foreign_pre_chain=before, processors=end)


def _redact_event(_: Any, __: str, event: MutableMapping[str, Any]) -> MutableMapping[str, Any]:
    for key, value in event.items():
        if key not in _TRUSTED_KEYS:
            event[key] = redact_text(str(value)) if key in {"event", "exception"} else redact(value, key)
    return event


def _escape_event(_: Any, __: str, event: MutableMapping[str, Any]) -> MutableMapping[str, Any]:
    """Escape control characters, keeping line breaks only in tracebacks."""
    for key, value in event.items():
        if isinstance(value, str):
            event[key] = "\n".join(safe(line) for line in value.split("\n")) if key == "exception" else safe(value)
    return event
