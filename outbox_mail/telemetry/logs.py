"""Configures all logging in the process, as JSON lines or human-readable text."""

import logging
import os
import sys
from typing import Final, Literal, TextIO

from outbox_mail.telemetry.console_formatter import ConsoleFormatter
from outbox_mail.telemetry.json_formatter import JsonFormatter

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
        except AttributeError, OSError, TypeError, ValueError:
            # A replacement for standard error may have no file descriptor.
            self._file = -1

    def handle(self, record: logging.LogRecord) -> bool:
        """Write the record directly to the stream's file descriptor.

        If the handler has filters or the stream has no file descriptor, use the standard implementation instead.
        """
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
    """Configure the root logger to write one line per record to ``stream`` (default: stderr).

    Existing handlers are removed. The ``event`` field of a line is a fixed event name for this library's records,
    and the log message for records from other libraries. Secrets, addresses and email bodies are redacted, including
    in tracebacks. Redaction is only a safety net, so never log such data on purpose.
    """
    out = stream or sys.stderr
    # sys.stderr is None if the process was started with it closed.
    handler = _LockFreeHandler(out) if out else logging.NullHandler()
    handler.setFormatter(
        JsonFormatter() if log_format == "json" else ConsoleFormatter(colors=bool(out) and out.isatty())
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
