"""Read and write suppression lists in the CSV formats that spreadsheets and email providers export."""

from __future__ import annotations

import codecs
import csv
import io
import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import islice
from typing import Final, NamedTuple, TextIO

from outbox_mail.errors import UsageError
from outbox_mail.mail.addresses import MailboxError
from outbox_mail.operations.feedback.suppressions import Suppression, SuppressionKind, parse_suppression_address
from outbox_mail.operations.formatting import format_iso_utc

MAX_FILE_BYTES: Final = 250_000_000

_DELIMITERS: Final = ",;\t|"
_MAX_TITLE_ROWS: Final = 50
_ADDRESS_COLUMNS: Final = ("emailaddress", "email", "recipientemail", "recipient", "contactemail", "address")
_KIND_COLUMNS: Final = ("kind", "suppressionreason", "reason", "bouncetype", "type", "source", "status")
_KIND_NAMES: Final = {
    SuppressionKind.HARD_BOUNCE: "hardbounce hardbounced hard bounce bounced bouncerule permanent",
    # Like a complaint, an opt-out must not block a password reset.
    SuppressionKind.COMPLAINT: "complaint complained spam spamcomplaint spamreport contactflaggedasspam unsubscribe "
    "unsubscribed listunsubscribe unsubscribelink",
    SuppressionKind.MANUAL: "manual manualsuppression manuallyadded",
    None: "softbounce softbounced soft transient deferred",
}
_KINDS: Final = {name: kind for kind, names in _KIND_NAMES.items() for name in names.split()}
_NOT_A_LETTER: Final = re.compile(r"[\W_]+")
# An address may itself begin with apostrophes. Escaping those too keeps the escape reversible.
_FORMULA: Final = re.compile(r"'*[=+\-@\t\r]")


@dataclass(slots=True)
class SuppressionFile:
    """The content of an imported file."""

    entries: list[tuple[str, SuppressionKind]] = field(default_factory=list)
    soft_bounces: int = 0
    """The number of rows that were skipped because they describe a temporary failure."""
    invalid: list[tuple[int, str]] = field(default_factory=list)
    """The line number and the problem of each row without a valid address."""


class _Layout(NamedTuple):
    delimiter: str
    first_line: int
    address_column: int
    kind_columns: Sequence[int] = ()
    header: Sequence[str] = ()


def write_suppressions_csv(file: TextIO, suppressions: Iterable[Suppression]) -> None:
    """Write the suppressions as CSV that a spreadsheet does not evaluate and that can be imported again."""
    # Quoting keeps a spreadsheet that splits at semicolons from starting a cell in the middle of an address.
    writer = csv.writer(file, quoting=csv.QUOTE_ALL)
    writer.writerow(["address", "kind", "source", "created_at"])
    for each in suppressions:
        address, source = (f"'{text}" if _FORMULA.match(text) else text for text in (each.address, each.source))
        writer.writerow([address, each.kind, source, format_iso_utc(each.created_at)])


def parse_suppressions_csv(
    content: bytes, *, default_kind: SuppressionKind, column: str | None = None
) -> SuppressionFile:
    """Parse a CSV file or a list with one address per line.

    ``column`` is the address column's heading, which is detected by default. ``default_kind`` applies to rows that do
    not name a known kind. Raises ``UsageError`` if the file is not CSV or the column is unclear.
    """
    text = _decode(content)
    layout, parsed = _detect_layout(text, column), SuppressionFile()
    for line, cells in _read_rows(text, layout.delimiter):
        if line < layout.first_line or cells == layout.header:
            continue
        names = (_normalize_name(cells[index]) for index in layout.kind_columns if index < len(cells))
        kind = next((_KINDS[name] for name in names if name in _KINDS), default_kind)
        if kind is None:
            parsed.soft_bounces += 1
            continue
        try:
            parsed.entries.append((_parse_address_cell(cells, layout), kind))
        except MailboxError as error:
            parsed.invalid.append((line, error.problem))
    return parsed


def _decode(content: bytes) -> str:
    # Only the addresses matter, so a name or comment in a legacy encoding does not reject the file.
    is_utf_16 = content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    text = content.decode("utf-16" if is_utf_16 else "utf-8", "replace").replace("\ufeff", "")
    if "\0" in text:
        raise UsageError("file", "is not a text file", "Save it as CSV in UTF-8")
    return text.rstrip("\x1a")


def _read_rows(text: str, delimiter: str) -> Iterator[tuple[int, list[str]]]:
    """Yield the line number and the cells of each row that is not empty."""
    reader = csv.reader(io.StringIO(text, newline=""), delimiter=delimiter, skipinitialspace=True, strict=True)
    line = 1
    try:
        for row in reader:
            if any(cells := [cell.strip() for cell in row]):
                yield line, cells
            line = reader.line_num + 1
    except csv.Error as error:
        raise UsageError(f"line {line}", f"is not valid CSV ({error})", "Check its quotation marks") from None


def _detect_layout(text: str, column: str | None) -> _Layout:
    """Find the header row under any title rows, or else the only column that contains addresses."""
    samples: dict[str, list[tuple[int, list[str]]]] = {delimiter: [] for delimiter in _DELIMITERS}
    start = text[:1_000_000]
    for delimiter, rows in samples.items():
        with suppress(UsageError):
            rows.extend(islice(_read_rows(start, delimiter), _MAX_TITLE_ROWS))
    wanted = _ADDRESS_COLUMNS if column is None else (_normalize_name(column),)
    layouts = [found for delimiter, rows in samples.items() if (found := _find_header(delimiter, rows, wanted))]
    if layouts:
        return max(layouts, key=lambda layout: len(layout.header))
    if column is None:
        for delimiter, rows in samples.items():
            if layout := _find_only_address_column(delimiter, rows):
                return layout
    raise UsageError(
        "file",
        "cannot tell which column contains the addresses" if column is None else f"has no column {column[:100]!r}",
        'Give that column the heading "email", or pass its heading with --column',
    )


def _find_header(delimiter: str, rows: Sequence[tuple[int, list[str]]], wanted: Sequence[str]) -> _Layout | None:
    layout = None
    for line, cells in rows:
        names = [_normalize_name(cell) for cell in cells]
        if layout is not None and any("@" in cell for cell in cells):
            break
        if found := [names.index(name) for name in wanted if name in names]:
            if any("@" in cell for cell in cells):
                return None
            if names.count(names[found[0]]) > 1:
                raise UsageError(f"line {line}", "has several columns with the same address heading", "Rename one")
            kind_columns = [names.index(name) for name in _KIND_COLUMNS if name in names]
            layout = _Layout(delimiter, line + 1, found[0], kind_columns, cells)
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
    line, _ = next(row for row in rows if any("@" in cell for cell in row[1]))
    return _Layout(delimiter, line, columns.pop())


def _parse_address_cell(cells: Sequence[str], layout: _Layout) -> str:
    index = layout.address_column
    cell = cells[index] if index < len(cells) else ""
    if "\ufffd" in cell:
        raise MailboxError("the address is not in UTF-8", "Save the file as CSV in UTF-8")
    if len(layout.header) <= 1 and any(_is_address(other) for other in cells[index + 1 :]):
        raise MailboxError("the row has several addresses", "Write one address per line")
    return parse_suppression_address(cell[1:] if cell.startswith("'") and _FORMULA.match(cell) else cell)


def _is_address(cell: str) -> bool:
    with suppress(MailboxError):
        return "@" in cell and bool(parse_suppression_address(cell))
    return False


def _normalize_name(name: str) -> str:
    return _NOT_A_LETTER.sub("", name[:100]).lower()
