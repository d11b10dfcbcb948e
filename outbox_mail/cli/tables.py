"""Choose the columns that fit the terminal, and their widths. Rich's ``Table`` draws them."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from rich.cells import cell_len
from rich.console import Console, ConsoleOptions, RenderableType, RenderResult
from rich.segment import Segment
from rich.table import Table
from rich.text import Text

from outbox_mail.cli.safe_output import escape_terminal_controls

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


@dataclass(eq=False)
class TableColumn:
    """A column's header, cells and options. ``build_table()`` describes the options."""

    header: str
    cells: list[Text]
    is_right_aligned: bool = False
    is_whole: bool = False
    is_shortened: bool = False

    def get_cells(self, width: int = 0) -> list[Text]:
        """Return the cells in full if they all fit in the width, or else in their compact form."""
        if _measure(self.header, self.cells) <= width:
            return self.cells
        return [cell.compact if isinstance(cell, CompactableText) else cell for cell in self.cells]


@dataclass(frozen=True)
class ResponsiveTable:
    """A table of text that fits the terminal. ``build_table()`` describes the rules."""

    columns: Sequence[TableColumn]
    optional: Sequence[str] = ()
    second_line: Sequence[str] = ()
    show_header: bool = True

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        """Render the columns that fit, or one value per line if the required columns do not."""
        width = options.max_width
        full = {column: _measure(column.header, column.cells) for column in self.columns}
        if console.soft_wrap or _add_widths(full.values()) <= width:
            yield from self._render_rows(console, full, {})
            return
        columns = [column for column in self.columns if any(column.cells)]
        second = []
        if _add_widths(min(_measure_compact(column), _MAX_UNBROKEN_WIDTH) for column in columns) > width:
            second = [column for column in columns if column.header in self.second_line]
        first = [column for column in columns if column not in second]
        shown = _select_columns(first, self.optional, width)
        first_widths, second_widths = _share_width(shown, width), _share_width(second, width - _GAP)
        is_too_wide = max(_add_widths(first_widths.values()), _GAP + _add_widths(second_widths.values())) > width
        if is_too_wide and self.show_header:
            yield from self._render_one_value_per_line()
            return
        if is_too_wide:
            # A grid has no narrower layout, so its values are folded.
            first_widths[shown[-1]] = max(width - _GAP - first_widths[shown[0]], _GAP)
        yield from self._render_rows(console, first_widths, second_widths)
        if hidden := [column.header for column in first if column not in shown]:
            yield Text(f"Hidden at this width: {', '.join(hidden)}", style="dim")

    def _render_rows(
        self, console: Console, first: dict[TableColumn, int], second: dict[TableColumn, int]
    ) -> Iterator[Text]:
        """Render the header and each row, with the ``second`` columns on an indented line below the ``first``."""

        def render(cells: Sequence[Text]) -> Iterator[Text]:
            yield from _draw_row(console, first, cells[: len(first)])
            if second:
                yield from (Text(" " * _GAP) + line for line in _draw_row(console, second, cells[len(first) :]))

        columns = first | second
        if self.show_header:
            yield from render([Text(column.header, style="bold") for column in columns])
            rule = "-" if console.options.ascii_only else "─"
            yield Text(rule * max(_add_widths(first.values()), _GAP + _add_widths(second.values())))
        for row in zip(*(column.get_cells(width) for column, width in columns.items()), strict=True):
            yield from render(row)

    def _render_one_value_per_line(self) -> RenderResult:
        for number, row in enumerate(zip(*(column.cells for column in self.columns), strict=True)):
            if number:
                yield ""
            yield build_grid((Text(each.header), cell) for each, cell in zip(self.columns, row, strict=True) if cell)


def build_grid(pairs: Iterable[tuple[Text, Text]]) -> ResponsiveTable:
    """Build a table of names and values, without a header."""
    names, values = TableColumn("", [], is_whole=True), TableColumn("", [])
    for name, value in pairs:
        names.cells.append(Text.assemble(name, style="bold"))
        values.cells.append(value)
    return ResponsiveTable([names, values], show_header=False)


def _draw_row(console: Console, widths: dict[TableColumn, int], cells: Sequence[Text]) -> Iterator[Text]:
    """Yield the lines of a row, without trailing spaces."""
    if all(
        cell.cell_len <= width and "\n" not in cell.plain for cell, width in zip(cells, widths.values(), strict=True)
    ):
        # Rich takes several times as long to pad a row, which matters in a pipe, where a list can have a million.
        yield _pad_row(widths, cells)
        return
    table = Table.grid(padding=(0, _GAP))
    for column, width in widths.items():
        # Rich's ellipsis is not ASCII.
        is_shortened = column.is_shortened and not console.options.ascii_only
        table.add_column(
            width=width,
            justify="right" if column.is_right_aligned else "left",
            no_wrap=is_shortened,
            overflow="ellipsis" if is_shortened else "fold",
        )
    table.add_row(*cells)
    for segments in console.render_lines(table, console.options.update_width(_add_widths(widths.values())), pad=False):
        line = Text.assemble(*((segment.text, segment.style or "") for segment in segments))
        line.rstrip()
        yield line


def _pad_row(widths: dict[TableColumn, int], cells: Sequence[Text]) -> Text:
    parts: list[Text | str] = []
    for (column, width), cell in zip(widths.items(), cells, strict=True):
        padding = " " * (width - cell.cell_len)
        parts += [padding, cell, " " * _GAP] if column.is_right_aligned else [cell, padding, " " * _GAP]
    line = Text.assemble(*parts)
    line.rstrip()
    return line


def _measure(header: str, cells: Iterable[Text]) -> int:
    """Return the number of terminal cells in the widest line."""
    return max(cell_len(line) for text in (header, *(cell.plain for cell in cells)) for line in text.split("\n"))


def _measure_compact(column: TableColumn) -> int:
    return _measure(column.header, column.get_cells())


def _measure_minimum(column: TableColumn, shortened_width: int = _MIN_SHORTENED_WIDTH) -> int:
    """Return the least width at which no id, time or word is split."""
    full = _measure_compact(column)
    if column.is_whole:
        return full
    words, least = column.header.split(), shortened_width
    if not column.is_shortened:
        words += [word for cell in column.get_cells() for word in cell.plain.split()]
        least = _MIN_WRAPPED_WIDTH
    # Text in wide characters, such as Chinese, has no spaces and may be split anywhere.
    return min(full, max([least, *(len(word) for word in words if cell_len(word) <= len(word) <= _MAX_UNBROKEN_WIDTH)]))


def _add_widths(widths: Iterable[int]) -> int:
    return sum(width + _GAP for width in widths) - _GAP


def _select_columns(columns: Sequence[TableColumn], optional: Sequence[str], width: int) -> list[TableColumn]:
    """Return the required columns and the optional ones that fit beside them, in their original order."""
    shown = [column for column in columns if column.header not in optional]
    for candidate in (column for header in optional for column in columns if column.header == header):
        readable = [_measure_minimum(column, _READABLE_WIDTH) for column in shown]
        if not shown or _add_widths([*readable, _measure_minimum(candidate)]) <= width:
            shown.append(candidate)
    return [column for column in columns if column in shown]


def _share_width(columns: Sequence[TableColumn], width: int) -> dict[TableColumn, int]:
    """Give each column its minimum width and an equal share of the rest. Rich's own division would split ids."""
    widths = {column: _measure_minimum(column) for column in columns}
    missing = {column: _measure_compact(column) - widths[column] for column in columns}
    for done, column in enumerate(sorted(columns, key=missing.__getitem__)):
        spare = max(width - _add_widths(widths.values()), 0)
        widths[column] += min(missing[column], spare // (len(columns) - done))
    for column in columns:
        expanded = widths | {column: _measure(column.header, column.cells)}
        if _add_widths(expanded.values()) <= width:
            widths = expanded
    return widths
