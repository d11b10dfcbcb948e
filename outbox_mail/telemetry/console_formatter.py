"""Formats log records as human-readable text."""

import logging
from typing import Final

from outbox_mail.telemetry.escape import escape_control_characters
from outbox_mail.telemetry.json_formatter import collect_log_fields
from outbox_mail.telemetry.redact import redact

# ANSI style codes.
_BOLD, _DIM, _RED, _GREEN, _YELLOW, _BLUE, _MAGENTA, _CYAN = 1, 2, 31, 32, 33, 34, 35, 36
_LEVEL_COLORS: Final = {"warning": _YELLOW, "error": _RED, "critical": _RED}
_QUOTED_CHARACTERS: Final = frozenset(" =\"'")


class ConsoleFormatter(logging.Formatter):
    """Formats a record as ``timestamp [level] event [logger] key=value ...``, with control characters escaped."""

    def __init__(self, *, colors: bool) -> None:
        super().__init__()
        self._colors = colors

    def format(self, record: logging.LogRecord) -> str:
        """Return ``record`` as one line, followed by its traceback if it has one."""
        fields = collect_log_fields(record)
        if record.stack_info:
            fields["stack_info"] = redact(record.stack_info, "stack_info")
        timestamp, level, event, logger = (
            escape_control_characters(fields.pop(key)) for key in ("timestamp", "level", "event", "logger")
        )
        traceback = str(fields.pop("exception")).split("\n") if "exception" in fields else []
        columns = [
            self._colorize(timestamp, _DIM),
            f"[{self._colorize(level.ljust(9), _BOLD, _LEVEL_COLORS.get(level, _GREEN))}]",
            self._colorize(event.ljust(30), _BOLD),
            f"[{self._colorize(logger, _BOLD, _BLUE)}]",
        ]
        for key, value in sorted(fields.items()):
            columns.append(
                self._colorize(escape_control_characters(key), _CYAN)
                + "="
                + self._colorize(_format_value(value), _MAGENTA)
            )
        return "\n".join([" ".join(columns), *map(escape_control_characters, traceback)])

    def _colorize(self, text: str, *codes: int) -> str:
        return f"\x1b[{';'.join(map(str, codes))}m{text}\x1b[0m" if self._colors else text


def _format_value(value: object) -> str:
    """Format the value of a log field. Strings are quoted only if they contain a space, a quote or an equals sign."""
    if not isinstance(value, str):
        return repr(value)
    text = escape_control_characters(value)
    return text if _QUOTED_CHARACTERS.isdisjoint(text) else repr(text)
