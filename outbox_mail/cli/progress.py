"""A progress bar for bulk actions. It also lets the user stop the action cleanly with Ctrl-C."""

import signal
import sys
from types import FrameType, TracebackType
from typing import Any, Self

lazy from rich import progress
lazy from rich.console import Console
lazy from rich.progress import Progress as Bar

from outbox_mail.cli.safe_output import get_unescaped_stream


class BulkProgressBar:
    """An ``on_progress`` callback for bulk actions. Draws a bar if standard error is a terminal.

    The first Ctrl-C stops after the current message, so that the result can be reported. A second Ctrl-C aborts the
    command.
    """

    def __init__(self, done: str, total: int, *, shown: bool) -> None:
        self.processed = 0
        self._stopped = False
        self._previous_handler: Any = None
        self._bar: Bar | None = None
        if shown and total > 1 and sys.stderr.isatty():
            self._bar = progress.Progress(
                progress.TextColumn(done),
                progress.BarColumn(),
                progress.MofNCompleteColumn(),
                progress.TimeRemainingColumn(),
                console=Console(file=get_unescaped_stream(sys.stderr)),
                transient=True,
            )
            self._task = self._bar.add_task("", total=total)

    def __call__(self, processed: int, _total: int) -> bool:
        """Update the bar. Return False if the user interrupted the action."""
        self.processed = processed
        if self._bar is not None:
            self._bar.update(self._task, completed=processed)
        return not self._stopped

    def __enter__(self) -> Self:
        self._previous_handler = signal.signal(signal.SIGINT, self._handle_interrupt)
        if self._bar is not None:
            self._bar.start()
        return self

    def __exit__(
        self, _kind: type[BaseException] | None, _error: BaseException | None, _trace: TracebackType | None
    ) -> None:
        if self._bar is not None:
            self._bar.stop()
        signal.signal(signal.SIGINT, self._previous_handler)

    def _handle_interrupt(self, _signal: int, _frame: FrameType | None) -> None:
        self._stopped = True
        signal.signal(signal.SIGINT, self._previous_handler)
