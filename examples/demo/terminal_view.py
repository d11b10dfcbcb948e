"""The demo's live terminal display and final summary."""

import sys
import time
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Protocol

from rich.console import Console, Group
from rich.live import Live
from rich.panel import Panel
from rich.table import Table
from rich.text import Text

from examples.demo.email_checks import Outcome
from examples.demo.event_checks import DestinationSnapshot
from examples.demo.event_view import build_destination_table, format_pending_events, print_destination_results
from examples.demo.queries import QueueStats

_STATUS_STYLES = {"PENDING": "yellow", "SENDING": "cyan", "SENT": "green", "FAILED": "red"}
_PROGRESS_SECONDS = 2.0
_REASONS_SHOWN = 3


@dataclass(frozen=True)
class Snapshot:
    """The state of the demo at one point in time."""

    orders: int
    enqueued: int
    stats: QueueStats
    destinations: Sequence[DestinationSnapshot]
    processes: Mapping[str, int | None]
    restarts: Mapping[str, int]
    last_mails: Sequence[tuple[str, str]]
    """The To and Subject headers of recent emails, newest first."""


class View(Protocol):
    """A display of the demo's progress. Not thread-safe."""

    def log(self, line: str) -> None:
        """Display a message."""

    def show(self, snapshot: Snapshot) -> None:
        """Display the current state. Called several times a second."""

    def close(self) -> None:
        """Restore the terminal."""


@dataclass
class PlainView:
    """Plain lines on standard error, for pipes and logs."""

    _shown_at: float = 0.0
    _last: str = ""

    def log(self, line: str) -> None:
        """Print a message to standard error."""
        print(line, file=sys.stderr, flush=True)

    def show(self, snapshot: Snapshot) -> None:
        """Print the counts periodically if they have changed."""
        counts = "  ".join(f"{status} {snapshot.stats.counts.get(status, 0)}" for status in _STATUS_STYLES)
        down = [name for name, pid in snapshot.processes.items() if pid is None]
        line = (
            f"orders {snapshot.orders}  {counts}"
            + format_pending_events(snapshot.destinations)
            + (f"  down: {', '.join(down)}" if down else "")
        )
        if time.monotonic() - self._shown_at >= _PROGRESS_SECONDS and line != self._last:
            self._shown_at, self._last = time.monotonic(), line
            self.log(line)

    def close(self) -> None:
        """Do nothing, because plain output does not alter the terminal."""


@dataclass
class LiveView:
    """A live display for a terminal."""

    addresses: Mapping[str, str]
    console: Console = field(default_factory=Console)
    _messages: deque[str] = field(default_factory=lambda: deque(maxlen=5))

    def __post_init__(self) -> None:
        self._live = Live(console=self.console, auto_refresh=False, transient=True)
        self._live.start()

    def log(self, line: str) -> None:
        """Add a line to the list of recent messages."""
        self._messages.append(f"{time.strftime('%H:%M:%S')}  {line}")

    def show(self, snapshot: Snapshot) -> None:
        """Redraw the display."""
        self._live.update(
            Group(
                _render_addresses(self.addresses),
                Panel(_render_counts(snapshot), title="emails", title_align="left"),
                Panel(build_destination_table(snapshot.destinations), title="events", title_align="left"),
                Panel(_render_processes(snapshot), title="processes", title_align="left"),
                Panel(_render_emails(snapshot.last_mails), title="recent emails", title_align="left"),
                Text("\n".join(self._messages), style="yellow"),
                Text("Press Ctrl-C to stop", style="dim"),
            ),
            refresh=True,
        )

    def close(self) -> None:
        """Stop the live display."""
        self._live.stop()


def _render_addresses(addresses: Mapping[str, str]) -> Table:
    table = Table.grid(padding=(0, 2))
    for name, address in addresses.items():
        table.add_row(Text(name, style="bold"), address)
    return table


def _render_counts(snapshot: Snapshot) -> Table:
    table = Table.grid(padding=(0, 3))
    table.add_row(
        *(
            Text.assemble((f"{snapshot.stats.counts.get(status, 0):>6} ", f"bold {style}"), (status, style))
            for status, style in _STATUS_STYLES.items()
        )
    )
    age = snapshot.stats.oldest_due_seconds
    table.add_row(
        Text(f"oldest due PENDING: {'none' if age is None else f'{age:.1f} s'}"),
        Text(f"queued in broker: {snapshot.stats.published}"),
        Text(f"waiting for a retry: {snapshot.stats.retrying}"),
        Text(f"orders: {snapshot.orders}, emails enqueued: {snapshot.enqueued}"),
    )
    return table


def _render_processes(snapshot: Snapshot) -> Table:
    table = Table.grid(padding=(0, 3))
    cells = [
        Text.assemble(
            ("● ", "green" if pid else "red"),
            (name, "bold"),
            f" {pid or 'down'}",
            (f" restarted {snapshot.restarts[name]}×" if snapshot.restarts.get(name) else "", "yellow"),
        )
        for name, pid in snapshot.processes.items()
    ]
    for start in range(0, len(cells), 4):
        table.add_row(*cells[start : start + 4])
    return table


def _render_emails(mails: Sequence[tuple[str, str]]) -> Table:
    table = Table.grid(padding=(0, 2))
    for recipient, subject in mails:
        table.add_row(Text(recipient, style="dim", no_wrap=True), Text(subject, no_wrap=True))
    return table if mails else Table.grid()


def print_outcome(console: Console, outcome: Outcome, seconds: float) -> None:
    """Print the expected and actual results for each kind of email and each destination."""
    table = Table(title=f"After {seconds:.1f} s", title_justify="left")
    for heading in ("email", "expected", "enqueued", "passed", "retried"):
        table.add_column(heading, justify="left" if heading in {"email", "expected"} else "right")
    for case in outcome.cases:
        style = "green" if case.passed == case.enqueued else "bold red"
        table.add_row(
            case.case,
            case.expected,
            str(case.enqueued),
            Text(str(case.passed), style=style),
            str(case.retried or ""),
        )
    console.print(table)
    for case in outcome.cases:
        for reason in sorted(case.reasons)[:_REASONS_SHOWN]:
            console.print(Text(f"FAILED, {case.case}: {reason}", style="dim"))
    copies = f"including {outcome.copies} duplicates" if outcome.copies else "each exactly once"
    console.print(f"The SMTP server accepted {outcome.accepted} emails for {outcome.sent} SENT rows, {copies}.")
    if outcome.copies and outcome.copies <= outcome.copies_allowed:
        console.print("Duplicates are expected: a worker was killed after sending but before recording SENT.")
    print_destination_results(console, outcome.destination_results)
    for problem in outcome.problems:
        console.print(Text(f"CHECK FAILED: {problem}", style="bold red"))
    console.print(
        Text("All checks passed.", style="bold green") if outcome.ok else Text("Some checks failed.", style="bold red")
    )
