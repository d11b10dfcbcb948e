"""Terminal output for event destinations."""

from collections.abc import Sequence

from rich.console import Console
from rich.table import Table
from rich.text import Text

from examples.demo.event_checks import DestinationResult, DestinationSnapshot


def build_destination_table(destinations: Sequence[DestinationSnapshot]) -> Table:
    """Build the live status table, with one row per destination."""
    table = Table.grid(padding=(0, 3))
    for each in destinations:
        state = Text(each.state, style="green" if each.state == "healthy" else "yellow")
        table.add_row(
            Text(each.destination, style="bold"), f"processed {each.processed}", f"waiting {each.waiting}", state
        )
    return table


def format_pending_events(destinations: Sequence[DestinationSnapshot]) -> str:
    """Format the pending event counts for a progress line."""
    waiting = [f"{each.destination} {each.waiting}" for each in destinations if each.waiting]
    return f"  events waiting: {', '.join(waiting)}" if waiting else ""


def print_destination_results(console: Console, destination_results: Sequence[DestinationResult]) -> None:
    """Print the final table of results per destination."""
    table = Table()
    for heading in ("destination", "emitted", "processed", "in order", "duplicates"):
        table.add_column(heading, justify="left" if heading == "destination" else "right")
    for each in destination_results:
        in_order = Text("no", style="bold red") if each.problems else Text("yes", style="green")
        table.add_row(each.destination, str(each.emitted), str(each.processed), in_order, str(each.duplicates or ""))
    console.print(table)
