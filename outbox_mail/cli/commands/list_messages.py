"""The command that finds messages: list."""

from __future__ import annotations

from typing import Annotated, Any, Final

import typer

from outbox_mail.cli import options
from outbox_mail.cli.output import STYLES, console, print_json, table, text, when
from outbox_mail.cli.parsing import ANSWER_SECONDS, channel, database, entity, moment, recipients
from outbox_mail.cli.suggestions import doubt_filter
from outbox_mail.outbox.status import Status

_INCOMPLETE: Final = "Some messages may be missing: upkeep is still making mail searchable. Ask again in some minutes."


def list_(
    *,
    status: Annotated[Status | None, typer.Option(case_sensitive=False, help="Only with this status.")] = None,
    template: options.Template = None,
    tag: options.Tag = None,
    to: options.Recipients = None,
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
    limit: Annotated[int, typer.Option(help="How many, at most.")] = 50,
    after: Annotated[str | None, typer.Option(help="The next page: what the page before told.")] = None,
    json: options.Json = False,
) -> None:
    """Find messages.

    The newest come first; with a status, PENDING come by when they are due, SENDING by who was claimed first, SENT and
    FAILED the latest first. In a large table, a tag, provider or ordering key needs another condition beside it.
    """
    from outbox_mail.operations.filters import Filter
    from outbox_mail.operations.messages.queries import list_messages

    outbox = channel()
    wanted = Filter(
        status=status,
        kind=template,
        tag=tag,
        recipient=recipients(to) or None,
        provider=provider,
        error_code=error_code,
        ordering_key=ordering_key,
        entity=entity(entity_),
        created_since=moment("since", since),
        created_until=moment("until", until),
        sent_since=moment("sent-since", sent_since),
        sent_until=moment("sent-until", sent_until),
        failed_since=moment("failed-since", failed_since),
        failed_until=moment("failed-until", failed_until),
        outbox=outbox,
    )
    with database(answer_seconds=ANSWER_SECONDS) as connection:
        page = list_messages(connection, wanted, limit=limit, after=after)
        if not page.messages:
            doubt_filter(connection, wanted)
    if json:
        print_json({"messages": page.messages, "next": page.next, "complete": page.complete})
        return
    out = console()
    if not page.complete:
        out.print(text(_INCOMPLETE, "yellow"))
    if not page.messages:
        out.print("No message matches.")
        return
    # In production nobody needs to know that there is such a thing.
    staging = ("staging",) if any(row["staging"] for row in page.messages) else ()
    to_whom = ("to",) if "to" in page.messages[0] else ()
    route = (outbox.route, "entity") if outbox.route else ()
    out.print(
        table(
            ("id", "status", outbox.kind, *to_whom, *route, "created (UTC)", "when", "failed", "error", *staging),
            [
                (
                    str(row["id"]),
                    text(row["status"], STYLES[row["status"]]),
                    row[outbox.kind],
                    *(_recipients(row[name]) for name in to_whom),
                    *((row[outbox.route], _entity(row)) if outbox.route else ()),
                    when(row["created_at"]),
                    _moment(row),
                    str(row["attempt_count"] or ""),
                    row["error_code"] or "",
                    *(row[name] or "" for name in staging),
                )
                for row in page.messages
            ],
            right=("failed",),
        )
    )
    if page.next:
        out.print(f"More: --after {page.next}", soft_wrap=True)


def _recipients(to: list[str]) -> str:
    return to[0] + (f" +{len(to) - 1}" if len(to) > 1 else "") if to else "–"


def _entity(row: Any) -> str:
    """With its place among the entity's messages."""
    place = "" if row["ordering_seq"] is None else f" #{row['ordering_seq']}"
    return f"{row['entity_type']}:{row['entity_id']}{place}" if row["entity_type"] else "–"


def _moment(row: Any) -> str:
    from outbox_mail.constants import TURN_HOLD

    if row["hold_id"] is not None:
        return "held" if row["hold_id"] > TURN_HOLD else "in line"
    stamp = {Status.PENDING: "due_at", Status.SENDING: "locked_at", Status.SENT: "sent_at", Status.FAILED: "failed_at"}
    column = stamp[Status(row["status"])]
    return f"{column.removesuffix('_at')} {when(row[column])}"
