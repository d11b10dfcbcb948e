"""The command history: who did what, when and why."""

from __future__ import annotations

import csv
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from enum import StrEnum
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from outbox_mail.cli import options
from outbox_mail.cli.output import console, messages, one_line_json, print_json, safe, table, when
from outbox_mail.cli.parsing import ANSWER_SECONDS, database, moment
from outbox_mail.errors import NotFoundError
from outbox_mail.operations.formatting import in_utc, subject

if TYPE_CHECKING:
    from uuid import UUID

    from psycopg import Connection
    from rich.table import Table

    from outbox_mail.operations.audit_log import Entry, Page


_AT_ONCE: Final = 100
"""Each may bring thousands of ids along."""


class Format(StrEnum):
    """What other programs read."""

    CSV = "csv"
    JSONL = "jsonl"


def history(
    *,
    since: Annotated[str | None, typer.Option(help="Since then; written like the --since of list.")] = None,
    action: Annotated[
        str | None, typer.Option(help="Only this: requeue, cancel, discard, erase, pause, change, resume, end, push, …")
    ] = None,
    by: Annotated[str | None, typer.Option(help="Only what this person did; outbox-mail: the system itself.")] = None,
    message: Annotated[str | None, typer.Option(help="Only what was done to this message, by its id.")] = None,
    limit: Annotated[int, typer.Option(help="How many, at most.")] = 50,
    after: Annotated[str | None, typer.Option(help="The next page: what the page before told.")] = None,
    export: Annotated[
        Format | None, typer.Option(help="All of it, not a page, for a spreadsheet or another program.")
    ] = None,
    json: options.Json = False,
) -> None:
    """Who did what to mail and events, when and why. The latest first.

    It outlives the messages. Of a filter on an address or an entity it says only that there was one.
    """
    from outbox_mail.operations import audit_log
    from outbox_mail.operations.filters import message_id
    from outbox_mail.operations.suggestions import doubt_entries
    from outbox_mail.outbox.audit_log import MAX_IDS

    id_ = message_id(message) if message else None
    start = moment("since", since)
    with database(answer_seconds=ANSWER_SECONDS) as connection:
        ask = partial(audit_log.history, connection, since=start, action=action, by=by, message=id_)
        if export:
            _write(export, _pages(partial(ask, limit=_AT_ONCE, ids=MAX_IDS), after))
            return
        found = ask(limit=limit, after=after, ids=MAX_IDS if json else 1)
        if not found.entries and (told := doubt_entries(connection, action=action, by=by)):
            sys.stderr.write(f"outbox-mail: {safe(told)}\n")
    if json:
        print_json({"entries": found.entries, "next": found.next})
        return
    out = console()
    if not found.entries:
        out.print("Nothing of that kind was done.")
        return
    out.print(entries(found.entries))
    if found.next:
        out.print(f"More: --after {found.next}", soft_wrap=True)


def decisions_on(connection: Connection[Any], ids: Sequence[UUID]) -> Sequence[Entry]:
    """The latest that were about one of these messages, without the ids of others."""
    from outbox_mail.operations.audit_log import history

    return history(connection, message=ids, ids=0).entries


@contextmanager
def decisions_if_gone(connection: Connection[Any], id_: UUID, *, json: bool) -> Iterator[None]:
    """What ends in ``NotFoundError`` in here still tells who did what to the message."""
    try:
        yield
    except NotFoundError:
        if found := decisions_on(connection, [id_]):
            if json:
                print_json({"id": id_, "journal": found})
            else:
                console().print(entries(found))
        raise


def entries(found: Sequence[Entry]) -> Table:
    """For people."""
    return table(
        ("when (UTC)", "who", "did", "to", "reason"),
        [(when(one.noted_at), one.done_by, one.action, "; ".join(_to(one)), one.reason) for one in found],
    )


def _to(entry: Entry) -> Iterator[str]:
    if entry.channel != "mail":
        yield entry.channel
    if entry.unfinished:
        yield "messages; it is under way, or broke off"
    elif entry.messages == 1 and entry.message_ids:
        yield str(entry.message_ids[0])
    elif entry.messages is not None:
        yield messages(entry.messages)
    if entry.about:
        yield subject(entry.about)


def _pages(ask: Callable[..., Page], after: str | None) -> Iterator[Entry]:
    while True:
        found = ask(after=after)
        yield from found.entries
        if not found.next:
            return
        after = found.next


def _write(format_: Format, found: Iterator[Entry]) -> None:
    if format_ is Format.JSONL:
        for entry in found:
            print_json(entry)
        return
    if (sys.stdout.encoding or "").lower().replace("-", "") == "utf8":
        # By this mark Excel knows the encoding.
        sys.stdout.write("\ufeff")
    writer = csv.writer(sys.stdout)
    writer.writerow(["id", "noted_at", "channel", "action", "done_by", "reason", "about", "messages", "message_ids"])
    for entry in found:
        who = [entry.channel, entry.action, *map(_no_formula, (entry.done_by, entry.reason))]
        to = [one_line_json(entry.about), entry.messages, " ".join(map(str, entry.message_ids))]
        writer.writerow([entry.id, in_utc(entry.noted_at), *who, *to])


def _no_formula(typed: str) -> str:
    """A spreadsheet would work out what somebody typed behind one of these."""
    return f"'{typed}" if typed.startswith(("=", "+", "-", "@", "\t", "\r")) else typed
