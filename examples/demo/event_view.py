"""How the terminal shows the destinations of events."""

from __future__ import annotations

from collections.abc import Sequence

from rich.console import Console
from rich.table import Table
from rich.text import Text

from examples.demo.event_checks import Arrivals, Standing


def standing_lines(destinations: Sequence[Standing]) -> Table:
    """A line for each, while the demo runs."""
    table = Table.grid(padding=(0, 3))
    for each in destinations:
        state = Text(each.state, style="green" if each.state == "open" else "yellow")
        table.add_row(Text(each.destination, style="bold"), f"taken {each.taken}", f"waiting {each.waiting}", state)
    return table


def waiting_in_words(destinations: Sequence[Standing]) -> str:
    """What waits, for one line of a log."""
    waiting = [f"{each.destination} {each.waiting}" for each in destinations if each.waiting]
    return f"  events waiting: {', '.join(waiting)}" if waiting else ""


def print_arrivals(console: Console, arrivals: Sequence[Arrivals]) -> None:
    """The table at the end: what each destination got."""
    table = Table()
    for heading in ("events to", "emitted", "took effect", "in order", "came again"):
        table.add_column(heading, justify="left" if heading == "events to" else "right")
    for each in arrivals:
        right = Text("no", style="bold red") if each.problems else Text("yes", style="green")
        table.add_row(each.destination, str(each.emitted), str(each.taken), right, str(each.repeated or ""))
    console.print(table)
