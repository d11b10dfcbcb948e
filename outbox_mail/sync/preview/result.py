"""The ``Preview`` class, which the application iterates over or saves."""

import csv
import os
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from contextlib import closing
from pathlib import Path
from typing import get_args

from outbox_mail.outbox.spreadsheets import BYTE_ORDER_MARK, escape_spreadsheet_formula
from outbox_mail.sync.preview.changes import CSV_COLUMNS, Action, PlannedChange, format_csv_lines

PageReader = Callable[[], Generator[tuple[int, Iterable[PlannedChange]]]]
"""Starts a run, which yields the number of rows in each page and their changes."""


class Preview:
    """The result of ``Sync.preview()``. Iterate over it to get a ``PlannedChange`` for each row that has one.

    Nothing is read until then, and each iteration starts again. It raises ``ConfigurationError`` if the destination is
    not configured, and ``ProviderError`` if its API cannot be read.
    """

    def __init__(self, read_pages: PageReader, progress: Callable[[dict[str, int]], object] | None) -> None:
        self._read_pages, self._progress = read_pages, progress

    def __iter__(self) -> Iterator[PlannedChange]:
        counts = dict.fromkeys(("checked", *get_args(Action)), 0)
        with closing(self._read_pages()) as pages:
            for row_count, changes in pages:
                for change in changes:
                    counts[change.action] += 1
                    yield change
                counts["checked"] += row_count
                if self._progress:
                    self._progress(dict(counts))

    def __repr__(self) -> str:
        return "<Preview: nothing is compared until you iterate over it or call save_csv(path)>"

    def __bool__(self) -> bool:
        raise TypeError("A Preview has no truth value. To see whether it lists a change, use any(preview)")

    def save_csv(self, path: str | os.PathLike[str]) -> dict[str, int]:
        """Write a line for each field of each change, and return the number of rows for each action.

        If the preview raises an exception, the file ends with a line whose action is ``error``.

        Args:
            path: The file to write. An existing file is replaced.
        """
        counts = dict.fromkeys(get_args(Action), 0)
        with Path(path).open("w", encoding="utf-8", errors="backslashreplace", newline="") as file:
            file.write(BYTE_ORDER_MARK)
            writer = csv.DictWriter(file, CSV_COLUMNS)
            writer.writeheader()
            try:
                for change in self:
                    counts[change.action] += 1
                    writer.writerows(map(_escape_line, format_csv_lines(change)))
            except BaseException as error:
                # A reader would otherwise take the missing rows to be in step.
                writer.writerow({"action": "error", "reason": f"The preview is incomplete ({type(error).__name__})"})
                raise
        return counts


def _escape_line(line: Mapping[str, str]) -> dict[str, str]:
    return {column: escape_spreadsheet_formula(text) for column, text in line.items()}
