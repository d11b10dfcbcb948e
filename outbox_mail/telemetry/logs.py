"""Every log record of the process, whoever wrote it, as one line of JSON or for people."""

from __future__ import annotations

import logging
import os
import sys
from collections.abc import MutableMapping
from typing import TYPE_CHECKING, Any, Final, Literal, TextIO

from outbox_mail.telemetry.escape import safe
from outbox_mail.telemetry.json_formatter import JsonLines
from outbox_mail.telemetry.redact import redact, redact_text

if TYPE_CHECKING:
    from structlog.typing import Processor

# Written by this library and its logging, never by strangers.
_OWN_KEYS: Final = frozenset({"level", "logger", "timestamp"})
_QUIET: Final = ("fsspec", "asyncio", "urllib3", "botocore", "s3transfer")


class _Lines(logging.StreamHandler[TextIO]):
    """One system call a record and no lock, behind which a worker's dozens of threads would line up.

    The kernel keeps a line together in a file, and up to ``PIPE_BUF`` bytes in a pipe. Longer ones may be broken up by
    those of others, as between processes.
    """

    def __init__(self, stream: TextIO) -> None:
        super().__init__(stream)
        self._encoding = getattr(stream, "encoding", None) or "utf-8"
        try:
            self._file = int(stream.fileno())
        except (AttributeError, OSError, TypeError, ValueError):
            # Whatever replaces standard error may be no file.
            self._file = -1

    def handle(self, record: logging.LogRecord) -> bool:
        """Write it, as the base class does where the stream is no file or somebody has filters here."""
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
    """Send all records of standard ``logging`` to ``stream`` (standard error), one line each.

    Our own records have a static event name as ``event``, and fields; records of other libraries have their text
    there. Secrets, addresses and bodies are hidden by key and by shape in both, tracebacks included: a net under the
    rule that nothing of the kind is logged, not a reason to log it. Replaces the root logger's handlers.
    """
    out = stream or sys.stderr
    # A process that was started with its standard error closed has none.
    handler = _Lines(out) if out else logging.NullHandler()
    handler.setFormatter(JsonLines() if log_format == "json" else _for_people(colors=bool(out) and out.isatty()))
    root = logging.getLogger()
    for old in root.handlers[:]:
        root.removeHandler(old)
    root.addHandler(handler)
    root.setLevel(level)
    for name in _QUIET:
        logging.getLogger(name).setLevel(max(logging.WARNING, root.level))
    logging.captureWarnings(capture=True)
    # Neither format shows them, and each record would look them up.
    logging.logThreads = logging.logProcesses = logging.logMultiprocessing = False


def _for_people(*, colors: bool) -> logging.Formatter:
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
        _redacting,
        _escaping,
        structlog.dev.ConsoleRenderer(colors=colors),
    ]
    return structlog.stdlib.ProcessorFormatter(foreign_pre_chain=before, processors=end)


def _redacting(_: Any, __: str, event: MutableMapping[str, Any]) -> MutableMapping[str, Any]:
    for key, value in event.items():
        if key not in _OWN_KEYS:
            event[key] = redact_text(str(value)) if key in {"event", "exception"} else redact(value, key)
    return event


def _escaping(_: Any, __: str, event: MutableMapping[str, Any]) -> MutableMapping[str, Any]:
    """A terminal must be protected, and a line must stay one line but for a traceback."""
    for key, value in event.items():
        if isinstance(value, str):
            event[key] = "\n".join(safe(line) for line in value.split("\n")) if key == "exception" else safe(value)
    return event
