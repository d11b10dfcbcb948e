"""The ``list`` and ``events list`` commands."""

from contextlib import nullcontext
from typing import Annotated, Any, Final

import typer

from outbox_mail.cli import options
from outbox_mail.cli.environment import RESPONSE_TIMEOUT_SECONDS, connect_database
from outbox_mail.cli.filter_options import add_filter_options, build_filter
from outbox_mail.cli.output import build_text, create_console, print_json
from outbox_mail.cli.safe_output import write_bytes
from outbox_mail.cli.suggestions import check_owners, warn_unknown_filter_names
from outbox_mail.errors import UsageError
lazy from outbox_mail.cli.message_table import build_message_table, render_subjects
lazy from outbox_mail.operations.filters import MessageFilter
lazy from outbox_mail.operations.messages.csv_export import export_messages_csv
lazy from outbox_mail.operations.messages.queries import CUT_SHORT_NOTICE, list_messages
lazy from outbox_mail.operations.search_terms import SUBJECT_NOTICE

Limit = Annotated[int | None, typer.Option(help="The maximum number of messages to show. Default: 50.")]
Csv = Annotated[bool, typer.Option("--csv", help="Print all matching messages as CSV.")]
_DEFAULT_LIMIT: Final = 50
After = Annotated[str | None, typer.Option(help="Continue from the cursor that the previous page printed.")]
_INCOMPLETE: Final = "Some messages may be missing: the search index is still being built. Try again in a few minutes."


@add_filter_options("mail")
def list_(
    addresses: Annotated[
        list[str] | None,
        typer.Argument(metavar="[ADDRESS]...", help="Filter by recipient address or @domain, as --to does."),
    ] = None,
    *,
    limit: Limit = None,
    after: After = None,
    csv: Csv = False,
    json: options.Json = False,
    **filters: Any,
) -> None:
    """List and search messages.

    Messages are listed newest first. With --status, they are sorted by when they are due, were claimed or finished,
    and with --feedback by their latest report.
    Filtering only by tag, provider or ordering key is slow on a large table, so add another filter.
    """
    for address in addresses or ():
        if "@" not in address:
            raise UsageError(
                "address",
                f"{address[:60]!r} is not an email address",
                'Use --to for a name or --status for a state. Quote a value with spaces, as in --entity "order 42"',
            )
    filters["to"] = [*(addresses or ()), *(filters.get("to") or ())]
    _print_matches(build_filter("mail", filters), limit=limit, after=after, csv=csv, json=json)


@add_filter_options("events")
def list_events(
    *, limit: Limit = None, after: After = None, csv: Csv = False, json: options.Json = False, **filters: Any
) -> None:
    """List and search messages.

    Messages are listed newest first. With --status, they are sorted by when they are due, were claimed or finished.
    Filtering only by tag, destination or ordering key is slow on a large table, so add another filter.
    """
    _print_matches(build_filter("events", filters), limit=limit, after=after, csv=csv, json=json)


def _print_matches(criteria: MessageFilter, *, limit: int | None, after: str | None, csv: bool, json: bool) -> None:
    criteria = criteria.exclude_routine_stops()
    if csv:
        _print_csv(criteria, limit=limit, after=after, json=json)
    else:
        print_message_list(criteria, limit=limit, after=after, json=json)


def _print_csv(criteria: MessageFilter, *, limit: int | None, after: str | None, json: bool) -> None:

    if limit is not None or after is not None or json:
        raise UsageError("csv", "exports every match as CSV", "Remove --limit, --after and --json")
    with connect_database(response_timeout_seconds=RESPONSE_TIMEOUT_SECONDS) as connection:
        check_owners(*criteria.find_owners(connection))
        line_count = 0
        for chunk in export_messages_csv(lambda: nullcontext(connection), criteria):
            write_bytes(chunk)
            line_count += chunk.count(b"\n")
        if line_count == 1:
            warn_unknown_filter_names(connection, criteria)
    if criteria.subject is not None:
        typer.echo(SUBJECT_NOTICE, err=True)


def print_message_list(criteria: MessageFilter, *, limit: int | None, after: str | None, json: bool) -> None:
    """Print one page of the messages that match a filter."""
    outbox = criteria.outbox
    if limit is None:
        limit = _DEFAULT_LIMIT
    with connect_database(response_timeout_seconds=RESPONSE_TIMEOUT_SECONDS) as connection:
        check_owners(*criteria.find_owners(connection))
        page = list_messages(connection, criteria, limit=limit, after=after)
        if not page.messages:
            warn_unknown_filter_names(connection, criteria)
        subjects = {} if json else render_subjects(connection, outbox, page.messages)
    if json:
        print_json({"messages": page.messages, "next": page.next, "complete": page.complete})
        return
    out = create_console()
    if not page.complete:
        out.print(build_text(_INCOMPLETE, "yellow"))
    if page.messages:
        out.print(build_message_table(outbox, page.messages, subjects))
    if page.is_cut_short:
        out.print(build_text(CUT_SHORT_NOTICE, "yellow"))
    elif not page.messages:
        out.print("No message matches.")
    if criteria.subject is not None:
        out.print(SUBJECT_NOTICE)
    if page.next:
        out.print(f"More: --after {page.next}", soft_wrap=True)
