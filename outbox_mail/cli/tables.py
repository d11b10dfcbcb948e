"""The Rich classes that lay out command output."""

from collections.abc import Iterable, Iterator, Sequence
from itertools import zip_longest
from typing import TYPE_CHECKING, Final

from rich.cells import cell_len
from rich.console import Console
from rich.table import Table
from rich.text import Text

from outbox_mail.cli.safe_output import escape_terminal_controls

if TYPE_CHECKING:
    from rich.console import ConsoleOptions, RenderableType, RenderResult
    from rich.segment import Segment
    from rich.table import Column

_GAP: Final = 2
_MIN_SHORTENED_WIDTH: Final = 9
_READABLE_WIDTH: Final = 24
"""An optional column is hidden rather than shorten a more useful one to less than this."""
_MIN_WRAPPED_WIDTH: Final = 19
"""The width of a timestamp."""
_MAX_UNBROKEN_WIDTH: Final = 40
"""A word up to this width, such as a UUID with punctuation, is never split across lines."""


class EscapingConsole(Console):
    """A console that escapes control characters in text, but keeps the colours that it adds itself."""

    def render(self, renderable: RenderableType, options: ConsoleOptions | None = None) -> Iterable[Segment]:
        """Render an object to segments, and escape the text of each."""
        for segment in super().render(renderable, options):
            yield segment if segment.control else segment._replace(text=escape_terminal_controls(segment.text))


class CompactableText(Text):
    """Text with a shorter equivalent, which a table shows if the full text does not fit."""

    compact: Text


class _ColumnLayout:
    """The text of a column, the widths that suit it, and the width that it has been given."""

    def __init__(self, column: Column) -> None:
        self.header, self.is_right_aligned = str(column.header), column.justify == "right"
        self.is_shortened = column.no_wrap and column.overflow == "ellipsis"
        self.cells = [cell if isinstance(cell, Text) else Text(str(cell)) for cell in column.cells]
        self.compact_cells = [cell.compact if isinstance(cell, CompactableText) else cell for cell in self.cells]
        compact = _measure(cell.plain for cell in self.compact_cells)
        if self.is_shortened:
            least = min(compact, _MIN_SHORTENED_WIDTH)
        elif column.no_wrap:
            least = compact
        else:
            least = max(min(compact, _MIN_WRAPPED_WIDTH), _measure_longest_word(self.compact_cells))
        self.min_width = max(least, _measure(self.header.split()))
        self.readable_width = self.min_width
        if self.is_shortened:
            self.readable_width = max(self.min_width, min(compact, _READABLE_WIDTH))
        self.compact_width = max(compact, cell_len(self.header))
        self.full_width = max(self.compact_width, _measure(cell.plain for cell in self.cells))
        self.width = self.full_width

    def get_cells(self) -> list[Text]:
        return self.cells if self.width >= self.full_width else self.compact_cells

    def fit(self, cell: Text, console: Console) -> list[Text]:
        """Return the lines of a cell, each padded to the width of the column."""
        if cell.cell_len <= self.width and "\n" not in cell.plain:
            lines = [cell]
        elif self.is_shortened:
            mark = "…" if console.encoding.startswith("utf") else "..."
            lines = [cell.copy()]
            lines[0].truncate(self.width - len(mark), overflow="crop")
            lines[0].rstrip()
            lines[0].append(mark)
        else:
            lines = list(cell.wrap(console, self.width, overflow="fold"))
            for line in lines:
                line.rstrip()
        return [self._pad(line) for line in lines]

    def _pad(self, line: Text) -> Text:
        padding = " " * (self.width - line.cell_len)
        if self.is_right_aligned:
            return Text.assemble(padding, line)
        return Text.assemble(line, padding)


class ResponsiveTable(Table):
    """A table of text that fits the terminal. ``build_table()`` describes the rules."""

    optional: Sequence[str] = ()
    """The headers of the columns that may be hidden, most useful first."""
    second_line: Sequence[str] = ()
    """The headers of the columns that move to a second line if one line is too narrow."""

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        """Render the columns that fit, or one value per line if the required columns do not."""
        if not all(isinstance(cell, str | Text) for column in self.columns for cell in column.cells):
            yield from super().__rich_console__(console, options)
            return
        columns, width = [_ColumnLayout(column) for column in self.columns], options.max_width
        if console.soft_wrap or _add_widths([column.full_width for column in columns]) <= width:
            yield from self._render_rows(columns, [], console)
            return
        columns = [column for column in columns if any(column.cells)]
        first, second = _split_lines(columns, self.second_line, width)
        shown = _select_columns(first, self.optional, width)
        is_too_wide = _add_widths([column.min_width for column in shown]) > width
        is_too_wide |= _add_widths([column.min_width for column in second]) > width - _GAP
        if self.show_header and is_too_wide:
            yield from _render_one_value_per_line(columns)
            return
        _distribute_width(shown, width)
        _distribute_width(second, width - _GAP)
        yield from self._render_rows(shown, second, console)
        hidden = [column.header for column in first if column not in shown]
        if hidden:
            yield Text(f"Hidden at this width: {', '.join(hidden)}", style="dim")

    def _render_rows(
        self, first: Sequence[_ColumnLayout], second: Sequence[_ColumnLayout], console: Console
    ) -> Iterator[Text]:
        """Render the header and each row, with the ``second`` columns on an indented line below the ``first``."""

        def render(cells: Sequence[Text]) -> Iterator[Text]:
            yield from _render_row(first, cells[: len(first)], console)
            for line in _render_row(second, cells[len(first) :], console):
                yield Text.assemble(" " * _GAP, line)

        columns = [*first, *second]
        if self.show_header:
            yield from render([Text(column.header, style="bold") for column in columns])
            rule = "─" if console.encoding.startswith("utf") else "-"
            first_width = _add_widths([column.width for column in first])
            second_width = _GAP + _add_widths([column.width for column in second])
            yield Text(rule * max(first_width, second_width))
        for row in zip(*(column.get_cells() for column in columns), strict=True):
            yield from render(row)


def build_grid(pairs: Iterable[tuple[Text, RenderableType]]) -> ResponsiveTable:
    """Build a table of names and values, without a header."""
    grid = ResponsiveTable(show_header=False, box=None)
    for name, value in pairs:
        grid.add_row(Text.assemble(name, style="bold"), value)
    return grid


def _render_one_value_per_line(columns: Sequence[_ColumnLayout]) -> RenderResult:
    """Render each row as a grid of names and values, with an empty line between rows."""
    for number, row in enumerate(zip(*(column.cells for column in columns), strict=True)):
        if number:
            yield ""
        yield build_grid((Text(column.header), cell) for column, cell in zip(columns, row, strict=True) if cell)


def _measure(texts: Iterable[str]) -> int:
    """Return the number of terminal cells in the widest line."""
    return max((cell_len(line) for text in texts for line in text.split("\n")), default=0)


def _measure_longest_word(cells: Iterable[Text]) -> int:
    """Return the width of the longest word that must stay on one line."""
    longest = 0
    for cell in cells:
        for word in cell.plain.split():
            # Text in wide characters, such as Chinese, has no spaces and may be split anywhere.
            if cell_len(word) <= len(word) <= _MAX_UNBROKEN_WIDTH:
                longest = max(longest, len(word))
    return longest


def _add_widths(widths: Sequence[int]) -> int:
    return sum(widths) + _GAP * (len(widths) - 1)


def _split_lines(
    columns: Sequence[_ColumnLayout], second_line: Sequence[str], width: int
) -> tuple[list[_ColumnLayout], list[_ColumnLayout]]:
    """Return the columns of a row's first and second line. The second is empty if one line has room for all."""
    if _add_widths([min(column.compact_width, _MAX_UNBROKEN_WIDTH) for column in columns]) <= width:
        return list(columns), []
    first = [column for column in columns if column.header not in second_line]
    second = [column for column in columns if column.header in second_line]
    return first, second


def _select_columns(columns: Sequence[_ColumnLayout], optional: Sequence[str], width: int) -> list[_ColumnLayout]:
    """Return the required columns and the optional ones that fit beside them, in their original order."""
    shown = [column for column in columns if column.header not in optional]
    for candidate in (column for header in optional for column in columns if column.header == header):
        if not shown or _add_widths([*(column.readable_width for column in shown), candidate.min_width]) <= width:
            shown.append(candidate)
    return [column for column in columns if column in shown]


def _distribute_width(columns: Sequence[_ColumnLayout], width: int) -> None:
    """Give each column its minimum width, and share the rest out, narrowest column first."""
    for column in columns:
        column.width = column.min_width
    spare = width - _add_widths([column.width for column in columns])
    while spare > 0:
        cramped = [column for column in columns if column.width < column.compact_width]
        if not cramped:
            break
        min(cramped, key=lambda column: column.width).width += 1
        spare -= 1
    for column in columns:
        missing = column.full_width - column.width
        if missing <= spare:
            column.width = column.full_width
            spare -= missing
    # Only a grid can still be too wide, because it has no narrower layout.
    if spare < 0 and columns:
        columns[-1].width = max(columns[-1].width + spare, _GAP)


def _render_row(columns: Sequence[_ColumnLayout], cells: Sequence[Text], console: Console) -> Iterator[Text]:
    for parts in zip_longest(*(column.fit(cell, console) for column, cell in zip(columns, cells, strict=True))):
        line = Text(" " * _GAP).join(
            part or Text(" " * column.width) for column, part in zip(columns, parts, strict=True)
        )
        line.rstrip()
        yield line
