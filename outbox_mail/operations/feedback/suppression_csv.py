"""Read and write suppression lists in the CSV formats that spreadsheets and email providers export."""

import codecs
import csv
import io
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import lru_cache, partial
from itertools import islice
from typing import Final, NamedTuple, TextIO

from outbox_mail.errors import InvalidRequestError, UsageError
from outbox_mail.mail.addresses import MailboxError
from outbox_mail.operations.feedback.suppression_rows import (
    SkipCause,
    TypeColumn,
    classify_row,
    find_type_columns,
    normalize_name,
)
from outbox_mail.operations.feedback.suppressions import Suppression, SuppressionKind, parse_suppression_address
from outbox_mail.operations.formatting import format_iso_utc
from outbox_mail.outbox.own_names import Account, to_stored_name
from outbox_mail.text import make_printable, redact_text

MAX_FILE_BYTES: Final = 250_000_000

_DELIMITERS: Final = ",;\t|"
_MAX_TITLE_ROWS: Final = 50
_SAMPLE_ROWS: Final = 1000
_ADDRESS_COLUMNS: Final = ("emailaddress", "email", "recipientemail", "recipient", "contactemail", "address")
_PLAIN_COLUMNS: Final = frozenset(
    {"", "id", "name", "firstname", "lastname", "fullname", "note", "notes", "comment", "comments", "remarks"}
)
"""The headings that a plain list of addresses may have besides the address."""
_MAX_COUNTED_VALUES: Final = 1000
_MAX_VALUE_CHARS: Final = 80
# An address may itself begin with apostrophes. Escaping those too keeps the escape reversible.
_FORMULA: Final = re.compile(r"'*[=+\-@\t\r]")


@dataclass(slots=True)
class SuppressionFile:
    """The content of an imported file."""

    entries: list[tuple[str, SuppressionKind]] = field(default_factory=list)
    soft_bounces: int = 0
    """The number of rows that were skipped because they describe a bounce of an address that may work."""
    invalid: list[tuple[int, str]] = field(default_factory=list)
    """The line number and the problem of each row without a valid address."""
    active: int = 0
    """The number of rows that were skipped because they say that the address receives email."""
    unknown: int = 0
    """The number of rows that were skipped because their type is missing, unknown or contradictory."""
    skipped_values: Counter[tuple[SkipCause, str]] = field(default_factory=Counter)
    """The number of skipped rows for each of the first 1,000 values, which are printable and contain no address."""
    is_kind_assumed: bool = False
    """Whether the entries are manual only because neither the file nor the caller gave a kind."""
    type_headings: list[str] = field(default_factory=list)
    """The printable headings of the columns from which the kinds were read."""
    is_type_column_guessed: bool = False
    """Whether one of those columns was chosen for its values instead of its heading."""

    def count_ignored_rows(self) -> dict[str, int]:
        """Return the number of rows without an entry, by cause."""
        return {
            "soft_bounces_skipped": self.soft_bounces,
            "active_skipped": self.active,
            "unknown_skipped": self.unknown,
            "invalid": len(self.invalid),
        }


_EXPORT_COLUMNS: Final = ("address", "kind", "source", "created_at")
_ACCOUNT_EXPORT_COLUMNS: Final = (*_EXPORT_COLUMNS, "account")


class _Layout(NamedTuple):
    delimiter: str
    first_line: int
    address_column: int
    header: Sequence[str] = ()


def write_suppressions_csv(file: TextIO, suppressions: Iterable[Suppression], *, with_accounts: bool = False) -> None:
    """Write the suppressions as CSV that a spreadsheet does not evaluate and that can be imported again."""
    # Quoting keeps a spreadsheet that splits at semicolons from starting a cell in the middle of an address.
    writer = csv.writer(file, quoting=csv.QUOTE_ALL)
    writer.writerow(_ACCOUNT_EXPORT_COLUMNS if with_accounts else _EXPORT_COLUMNS)
    for each in suppressions:
        address = _escape_formula(each.address)
        source = _escape_formula(each.source)
        cells = [address, each.kind, source, format_iso_utc(each.created_at)]
        writer.writerow([*cells, each.account or ""] if with_accounts else cells)


def _escape_formula(text: str) -> str:
    if _FORMULA.match(text):
        return f"'{text}"
    return text


def parse_suppressions_csv(
    content: bytes, *, default_kind: SuppressionKind | None = None, column: str | None = None
) -> SuppressionFile:
    """Parse a CSV file or a list with one address per line.

    ``column`` is the address column's heading, which is detected by default. ``default_kind`` applies to rows that
    state no type. Without it, the entries of a plain list are manual. Raises ``UsageError`` if the file is not CSV, the
    address column is unclear, or ``default_kind`` is needed.
    """
    text = _decode(content)
    layout = _detect_layout(text, column)
    parsed = SuppressionFile()
    sample = [cells for _, cells in islice(_read_data_rows(text, layout), _SAMPLE_ROWS)]
    columns = find_type_columns(layout.header, sample, layout.address_column)
    parsed.type_headings = [_format_heading(layout, each.position) for each in columns]
    parsed.is_type_column_guessed = any(not each.name for each in columns)
    if not columns and default_kind is None:
        _require_plain_list(layout, sample)
        default_kind = SuppressionKind.MANUAL
        parsed.is_kind_assumed = True
    classify = lru_cache(_MAX_COUNTED_VALUES)(partial(classify_row, columns, default_kind=default_kind))
    describe = lru_cache(_MAX_COUNTED_VALUES)(partial(_format_values, layout, columns))
    skipped: Counter[SkipCause] = Counter()
    for line, cells in _read_data_rows(text, layout):
        values = tuple(_get_cell(cells, each.position) for each in columns)
        verdict = classify(values)
        if isinstance(verdict, SkipCause):
            skipped[verdict] += 1
            key = verdict, describe(values)
            if key in parsed.skipped_values or len(parsed.skipped_values) < _MAX_COUNTED_VALUES:
                parsed.skipped_values[key] += 1
            continue
        try:
            entry_key = to_stored_name(_parse_account_cell(cells, layout), _parse_address_cell(cells, layout))
            parsed.entries.append((entry_key, verdict))
        except MailboxError as error:
            parsed.invalid.append((line, error.problem))
        except InvalidRequestError as error:
            parsed.invalid.append((line, f"the account {error.problem}"))
    parsed.soft_bounces = skipped[SkipCause.SOFT_BOUNCE]
    parsed.active = skipped[SkipCause.ACTIVE]
    parsed.unknown = skipped[SkipCause.UNKNOWN]
    return parsed


def _parse_account_cell(cells: Sequence[str], layout: _Layout) -> str | None:
    """Return the account of a row of our own export. In a provider's file, such a column means something else."""
    if tuple(layout.header) != _ACCOUNT_EXPORT_COLUMNS:
        return None
    text = _get_cell(cells, len(_EXPORT_COLUMNS))
    return Account(text).id if text else None


def _get_cell(cells: Sequence[str], index: int) -> str:
    """Return a cell, or an empty string if the row is too short."""
    if index < len(cells):
        return cells[index]
    return ""


def _require_plain_list(layout: _Layout, sample: Sequence[Sequence[str]]) -> None:
    """Reject a file whose other columns show that it may list customers or opt-outs instead of addresses to block."""
    for cells in sample:
        for index, cell in enumerate(cells):
            if index < len(layout.header):
                is_plain = normalize_name(layout.header[index]) in _PLAIN_COLUMNS
            else:
                # A row with several addresses is reported as invalid.
                is_plain = "@" in cell or (cell.isdigit() and index < layout.address_column)
            if cell and not is_plain and index != layout.address_column:
                raise UsageError(
                    "file",
                    f"has other data ({_format_heading(layout, index)}), but no column that says why an address is "
                    "suppressed",
                    "If every address should be suppressed, pass --kind: complaint for opt-outs, hard_bounce or manual",
                )


def _format_values(layout: _Layout, columns: Sequence[TypeColumn], values: Sequence[str]) -> str:
    cells = [(_format_heading(layout, each.position), value) for each, value in zip(columns, values, strict=True)]
    shown = [(heading, value) for heading, value in cells if value] or cells
    return make_printable(", ".join(f"{heading} = {_format_cell(value) or '(empty)'}" for heading, value in shown))


def _format_heading(layout: _Layout, index: int) -> str:
    return _format_cell(_get_cell(layout.header, index)) or f"column {index + 1}"


def _format_cell(cell: str) -> str:
    # Masking the address in a server's reply also lets replies that are otherwise equal be counted together.
    text = redact_text(make_printable(cell))
    if len(text) > _MAX_VALUE_CHARS:
        return text[: _MAX_VALUE_CHARS - 1] + "…"
    return text


def _decode(content: bytes) -> str:
    # Only the addresses matter, so a name or comment in a legacy encoding does not reject the file.
    encoding = "utf-8"
    if content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        encoding = "utf-16"
    text = content.decode(encoding, "replace").replace("\ufeff", "")
    if "\0" in text:
        raise UsageError("file", "is not a text file", "Save it as CSV in UTF-8")
    return text.rstrip("\x1a")


def _read_rows(text: str, delimiter: str) -> Iterator[tuple[int, list[str]]]:
    """Yield the line number and the cells of each row that is not empty."""
    reader = csv.reader(io.StringIO(text, newline=""), delimiter=delimiter, skipinitialspace=True, strict=True)
    line = 1
    try:
        for row in reader:
            cells = [cell.strip() for cell in row]
            if any(cells):
                yield line, cells
            line = reader.line_num + 1
    except csv.Error as error:
        raise UsageError(f"line {line}", f"is not valid CSV ({error})", "Check its quotation marks") from None


def _read_data_rows(text: str, layout: _Layout) -> Iterator[tuple[int, list[str]]]:
    for line, cells in _read_rows(text, layout.delimiter):
        if line >= layout.first_line and cells != layout.header:
            yield line, cells


def _detect_layout(text: str, column: str | None) -> _Layout:
    """Find the header row under any title rows, or else the only column that contains addresses."""
    samples: dict[str, list[tuple[int, list[str]]]] = {delimiter: [] for delimiter in _DELIMITERS}
    start = text[:1_000_000]
    for delimiter, rows in samples.items():
        with suppress(UsageError):
            rows.extend(islice(_read_rows(start, delimiter), _MAX_TITLE_ROWS))
    wanted = _ADDRESS_COLUMNS if column is None else (normalize_name(column),)
    layouts = []
    for delimiter, rows in samples.items():
        layout = _find_header(delimiter, rows, wanted)
        if layout:
            layouts.append(layout)
    if layouts:
        return max(layouts, key=lambda layout: len(layout.header))
    advice = 'Give that column the heading "email", or pass its heading with --column'
    if column is not None:
        raise UsageError("file", f"has no column {column[:100]!r}", advice)
    for delimiter, rows in samples.items():
        layout = _find_only_address_column(delimiter, rows)
        if layout:
            return layout
    raise UsageError("file", "cannot tell which column contains the addresses", advice)


def _find_header(delimiter: str, rows: Sequence[tuple[int, list[str]]], wanted: Sequence[str]) -> _Layout | None:
    layout = None
    for line, cells in rows:
        names = [normalize_name(cell) for cell in cells]
        if layout is not None and any("@" in cell for cell in cells):
            break
        headings = [name for name in wanted if name in names]
        if headings:
            if any("@" in cell for cell in cells):
                return None
            if names.count(headings[0]) > 1:
                raise UsageError(f"line {line}", "has several columns with the same address heading", "Rename one")
            layout = _Layout(delimiter, line + 1, names.index(headings[0]), cells)
        elif len(cells) == 1 and _is_address(cells[0]):
            # These are entries, not a title, so a heading further down must not hide them.
            return None
    return layout


def _find_only_address_column(delimiter: str, rows: Sequence[tuple[int, list[str]]]) -> _Layout | None:
    # "|" is valid in an address, so a whole line such as "7|ayse@example.com" could be mistaken for one.
    if delimiter != "|" and rows and all("|" in cells[0] for _, cells in rows):
        return None
    columns = {index for _, cells in rows for index, cell in enumerate(cells) if _is_address(cell)}
    if len(columns) != 1:
        return None
    first = next(index for index, (_, cells) in enumerate(rows) if any("@" in cell for cell in cells))
    line, cells = rows[first]
    # The address column may have a heading in another language while the type columns have known ones.
    header: Sequence[str] = ()
    if first > 0:
        _, previous_cells = rows[first - 1]
        if len(previous_cells) == len(cells):
            header = previous_cells
    return _Layout(delimiter, line, columns.pop(), header)


def _parse_address_cell(cells: Sequence[str], layout: _Layout) -> str:
    index = layout.address_column
    cell = _get_cell(cells, index)
    if "\ufffd" in cell:
        raise MailboxError("the address is not in UTF-8", "Save the file as CSV in UTF-8")
    if len(layout.header) <= 1 and any(_is_address(other) for other in cells[index + 1 :]):
        raise MailboxError("the row has several addresses", "Write one address per line")
    if _FORMULA.match(cell):
        cell = cell.removeprefix("'")
    return parse_suppression_address(cell)


def _is_address(cell: str) -> bool:
    with suppress(MailboxError):
        return "@" in cell and bool(parse_suppression_address(cell))
    return False
