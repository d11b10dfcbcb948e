"""The ``list`` and ``events list`` commands."""

from __future__ import annotations

from contextlib import nullcontext
from dataclasses import replace
from typing import TYPE_CHECKING, Annotated, Final

import typer

from outbox_mail.cli import options
from outbox_mail.cli.output import build_text, create_console, print_json
from outbox_mail.cli.parsing import (
    RESPONSE_TIMEOUT_SECONDS,
    connect_database,
    parse_entity,
    parse_recipients,
    parse_time_range,
)
from outbox_mail.cli.safe_output import write_bytes
from outbox_mail.cli.suggestions import warn_unknown_filter_names
from outbox_mail.constants import PARTLY_SENT_CODE
from outbox_mail.errors import UsageError
from outbox_mail.mail.feedback.model import FeedbackGroup
from outbox_mail.outbox.status import Status

if TYPE_CHECKING:
    from outbox_mail.operations.filters import MessageFilter

StatusOption = Annotated[
    str | None,
    typer.Option(help="Filter by status (pending, sending, sent or failed), or by a final state such as cancelled."),
]
Limit = Annotated[int | None, typer.Option(help="The maximum number of messages to show. Default: 50.")]
Csv = Annotated[bool, typer.Option("--csv", help="Print all matching messages as CSV.")]
_DEFAULT_LIMIT: Final = 50
After = Annotated[str | None, typer.Option(help="Continue from the cursor that the previous page printed.")]
_INCOMPLETE: Final = "Some messages may be missing: the search index is still being built. Try again in a few minutes."


def list_(
    addresses: Annotated[
        list[str] | None,
        typer.Argument(metavar="[ADDRESS]...", help="Filter by recipient address or @domain, as --to does."),
    ] = None,
    *,
    status: StatusOption = None,
    feedback: Annotated[
        FeedbackGroup | None,
        typer.Option(
            case_sensitive=False,
            help="List emails that missed a recipient or were reported as spam, latest report first, unless FAILED.",
        ),
    ] = None,
    template: options.Template = None,
    tag: options.Tag = None,
    to: options.Recipients = None,
    subject: Annotated[
        str | None, typer.Option(help="Filter by whole words of the subject, such as an invoice number.")
    ] = None,
    provider: options.Provider = None,
    error_code: options.ErrorCode = None,
    ordering_key: options.OrderingKey = None,
    entity_: options.Entity = None,
    since: options.Since = None,
    until: options.Until = None,
    sent_since: options.SentSince = None,
    sent_until: options.SentUntil = None,
    failed_since: options.FailedSince = None,
    failed_until: options.FailedUntil = None,
    limit: Limit = None,
    after: After = None,
    csv: Csv = False,
    json: options.Json = False,
) -> None:
    """List and search messages.

    Messages are listed newest first. With --status, they are sorted by when they are due, were claimed or finished.
    Filtering only by tag, provider or ordering key is slow on a large table, so add another filter.
    """
    from outbox_mail.mail.outbox import MAIL
    from outbox_mail.operations.filters import MessageFilter

    for address in addresses or ():
        if "@" not in address:
            raise UsageError(
                "address",
                f"{address[:60]!r} is not an email address",
                'Use --to for a name or --status for a state. Quote a value with spaces, as in --entity "order 42"',
            )
    start, end = parse_time_range(since, until)
    sent_start, sent_end = parse_time_range(sent_since, sent_until, prefix="sent-")
    failed_start, failed_end = parse_time_range(failed_since, failed_until, prefix="failed-")
    criteria = MessageFilter(
        feedback=feedback,
        kind=template,
        subject=subject,
        tag=tag,
        recipient=parse_recipients([*(addresses or ()), *(to or ())]) or None,
        provider=provider,
        error_code=error_code,
        ordering_key=ordering_key,
        entity=parse_entity(entity_),
        created_since=start,
        created_until=end,
        sent_since=sent_start,
        sent_until=sent_end,
        failed_since=failed_start,
        failed_until=failed_end,
        outbox=MAIL,
    )
    criteria = _filter_by_state(criteria, status).exclude_application_cancellations()
    if csv:
        _print_csv(criteria, limit=limit, after=after, json=json)
    else:
        print_message_list(criteria, limit=limit, after=after, json=json)


def list_events(
    *,
    status: StatusOption = None,
    type_: options.EventType = None,
    tag: options.Tag = None,
    destination: options.Destination = None,
    error_code: options.ErrorCode = None,
    ordering_key: options.OrderingKey = None,
    entity_: options.Entity = None,
    since: options.Since = None,
    until: options.Until = None,
    sent_since: options.SentSince = None,
    sent_until: options.SentUntil = None,
    failed_since: options.FailedSince = None,
    failed_until: options.FailedUntil = None,
    limit: Limit = None,
    after: After = None,
    csv: Csv = False,
    json: options.Json = False,
) -> None:
    """List and search messages.

    Messages are listed newest first. With --status, they are sorted by when they are due, were claimed or finished.
    Filtering only by tag, destination or ordering key is slow on a large table, so add another filter.
    """
    from outbox_mail.events.outbox import EVENTS
    from outbox_mail.operations.filters import MessageFilter, reject_type_pattern

    reject_type_pattern(EVENTS, type_)
    start, end = parse_time_range(since, until)
    sent_start, sent_end = parse_time_range(sent_since, sent_until, prefix="sent-")
    failed_start, failed_end = parse_time_range(failed_since, failed_until, prefix="failed-")
    criteria = MessageFilter(
        kind=type_,
        tag=tag,
        provider=destination,
        error_code=error_code,
        ordering_key=ordering_key,
        entity=parse_entity(entity_),
        created_since=start,
        created_until=end,
        sent_since=sent_start,
        sent_until=sent_end,
        failed_since=failed_start,
        failed_until=failed_end,
        outbox=EVENTS,
    )
    criteria = _filter_by_state(criteria, status).exclude_application_cancellations()
    if csv:
        _print_csv(criteria, limit=limit, after=after, json=json)
    else:
        print_message_list(criteria, limit=limit, after=after, json=json)


def _filter_by_state(criteria: MessageFilter, name: str | None) -> MessageFilter:
    """Add the value of ``--status`` to a filter. The value may be any state that the list displays."""
    from outbox_mail.outbox.message_state import MessageState

    if name is None:
        return criteria
    if name.upper() in list(Status):
        return replace(criteria, status=Status(name.upper()))
    try:
        state = MessageState(name.lower().replace(" ", "_").replace("-", "_"))
    except ValueError:
        raise typer.BadParameter(
            f"{name[:60]!r} is not one of pending, sending, sent, failed, or a final state such as cancelled.",
            param_hint="'--status'",
        ) from None
    if state.status is Status.PENDING:
        raise UsageError("status", f"cannot filter by {state}", "Use --status pending, which includes these messages")
    if state.is_dismissed or state is MessageState.PARTLY_SENT:
        code = state.value if state.is_dismissed else PARTLY_SENT_CODE
        return _filter_by_code(replace(criteria, status=state.status), state, code)
    if not criteria.outbox.receives_feedback:
        raise UsageError("status", f"{state} applies only to emails", "Use outbox-mail list")
    if state.value not in list(FeedbackGroup):
        raise UsageError("status", f"cannot filter by {state}", "Use --feedback bounced, which includes these emails")
    if criteria.feedback not in {None, FeedbackGroup(state.value)}:
        raise UsageError("status", f"{state} already selects a kind of feedback", "Remove --feedback")
    return replace(criteria, feedback=FeedbackGroup(state.value))


def _filter_by_code(criteria: MessageFilter, state: str, code: str) -> MessageFilter:
    """Add the error code of a state to a filter. An email that the application cancelled has a code of its own."""
    from outbox_mail.operations.filters import CANCELLED_CODES

    if code in CANCELLED_CODES and criteria.error_code in {None, *CANCELLED_CODES}:
        return replace(criteria, error_codes=CANCELLED_CODES)
    if criteria.error_code not in {None, code}:
        raise UsageError("status", f"{state} already selects an error code", "Remove --error-code")
    return replace(criteria, error_code=code)


def _print_csv(criteria: MessageFilter, *, limit: int | None, after: str | None, json: bool) -> None:
    from outbox_mail.operations.messages.csv_export import export_messages_csv
    from outbox_mail.operations.search_terms import SUBJECT_NOTICE

    if limit is not None or after is not None or json:
        raise UsageError("csv", "exports every match as CSV", "Remove --limit, --after and --json")
    with connect_database(response_timeout_seconds=RESPONSE_TIMEOUT_SECONDS) as connection:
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
    from outbox_mail.cli.message_table import build_message_table
    from outbox_mail.operations.messages.queries import CUT_SHORT_NOTICE, list_messages
    from outbox_mail.operations.search_terms import SUBJECT_NOTICE

    outbox = criteria.outbox
    if limit is None:
        limit = _DEFAULT_LIMIT
    with connect_database(response_timeout_seconds=RESPONSE_TIMEOUT_SECONDS) as connection:
        page = list_messages(connection, criteria, limit=limit, after=after)
        if not page.messages:
            warn_unknown_filter_names(connection, criteria)
    if json:
        print_json({"messages": page.messages, "next": page.next, "complete": page.complete})
        return
    out = create_console()
    if not page.complete:
        out.print(build_text(_INCOMPLETE, "yellow"))
    if page.messages:
        out.print(build_message_table(outbox, page.messages))
    if page.is_cut_short:
        out.print(build_text(CUT_SHORT_NOTICE, "yellow"))
    elif not page.messages:
        out.print("No message matches.")
    if criteria.subject is not None:
        out.print(SUBJECT_NOTICE)
    if page.next:
        out.print(f"More: --after {page.next}", soft_wrap=True)
