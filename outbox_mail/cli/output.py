"""What reaches a terminal or a script. Rows are written by others: nothing in them may steer the terminal."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Final, Literal

from outbox_mail.operations.formatting import ago, one_line_json, when
from outbox_mail.telemetry.escape import safe

if TYPE_CHECKING:
    from rich.console import Console, RenderableType
    from rich.table import Table
    from rich.text import Text

_PIPE_WIDTH: Final = 200

__all__ = [
    "STYLES",
    "ago",
    "console",
    "fields",
    "messages",
    "one_line_json",
    "print_json",
    "safe",
    "table",
    "text",
    "when",
]

STYLES: Final = {
    "PENDING": "yellow",
    "SENDING": "cyan",
    "SENT": "green",
    "FAILED": "red",
    "ok": "green",
    "warning": "yellow",
    "problem": "bold red",
}


def print_json(value: object) -> None:
    """The only thing on standard output of a command with ``--json``."""
    sys.stdout.write(one_line_json(value) + "\n")


def console() -> Console:
    """A console that takes nothing in its text for markup. Wide when it writes into a pipe."""
    from rich.console import Console

    width = None if sys.stdout.isatty() else _PIPE_WIDTH
    return Console(markup=False, highlight=False, emoji=False, width=width)


def text(value: object, style: str = "") -> Text:
    """Safe text in a style."""
    from rich.text import Text

    return Text(safe(value), style=style)


def table(
    columns: Sequence[str], rows: Iterable[Sequence[RenderableType | None]], *, right: Sequence[str] = ()
) -> Table:
    """A plain table; each cell is text that ``text`` made safe, or a plain string, which is made safe here."""
    from rich import box

    from outbox_mail.cli.tables import ReadableTable

    made = ReadableTable(box=box.SIMPLE_HEAD, pad_edge=False, show_edge=False)
    for column in columns:
        # An id that is broken in two can't be copied.
        justify: Literal["left", "right"] = "right" if column in right else "left"
        made.add_column(column, justify=justify, overflow="fold", no_wrap=column == "id")
    for row in rows:
        made.add_row(*(text(cell) if isinstance(cell, str) else cell for cell in row))
    return made


def fields(pairs: Iterable[tuple[str, RenderableType]]) -> Table:
    """Names and values below each other."""
    from rich.table import Table

    made = Table.grid(padding=(0, 2))
    for name, value in pairs:
        made.add_row(text(name, "bold"), text(value) if isinstance(value, str) else value)
    return made


def messages(number: int) -> str:
    """A number of messages in words."""
    return "1 message" if number == 1 else f"{number:,} messages"
