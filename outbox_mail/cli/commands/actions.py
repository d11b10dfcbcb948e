"""Commands that change messages: requeue, cancel, discard, erase."""

from __future__ import annotations

import sys
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from outbox_mail.cli import options
from outbox_mail.cli.output import console, messages, print_json, safe, table
from outbox_mail.cli.parsing import channel, database, entity, moment, recipients, setting, who
from outbox_mail.cli.progress import Progress
from outbox_mail.cli.suggestions import doubt_filter
from outbox_mail.errors import OutboxMailError, UsageError
from outbox_mail.operations.formatting import counted

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from typing import Any
    from uuid import UUID

    from psycopg import Connection

    from outbox_mail.operations.filters import Filter
    from outbox_mail.operations.messages.actions import Action

Ids = Annotated[list[str] | None, typer.Argument(metavar="[ID]...", help="Messages by id, instead of a filter.")]
Most = Annotated[int, typer.Option("--limit", help="How many of those that the filter finds, at most; oldest first.")]


def requeue(
    ids: Ids = None,
    *,
    reason: options.ReasonToAct = None,
    by: options.By = None,
    template: options.Template = None,
    tag: options.Tag = None,
    to: options.Addresses = None,
    provider: options.Provider = None,
    error_code: options.ErrorCode = None,
    entity_: options.Entity = None,
    since: options.Since = None,
    until: options.Until = None,
    failed_since: options.FailedSince = None,
    limit: Most = 100,
    rate: options.Rate = None,
    first: options.First = False,
    dry_run: options.DryRun = False,
    yes: options.Yes = False,
    json: options.Json = False,
) -> None:
    """Send FAILED messages again, by id or by filter.

    Each becomes PENDING with a fresh set of attempts, due now or at its send_at if that is later. Addresses that were
    accepted are not mailed again.

    A filter leaves out cancelled, discarded and skipped messages. Select those by id or with --error-code.
    """
    from outbox_mail.operations.messages.actions import REQUEUE

    wanted = filter_of(
        template=template,
        tag=tag,
        to=to,
        provider=provider,
        error_code=error_code,
        entity_=entity_,
        since=since,
        until=until,
        failed_since=failed_since,
    )
    how = How(limit, rate, first=first, dry_run=dry_run, yes=yes, json=json)
    do(REQUEUE, ids or [], wanted, how, by=by, reason=reason)


def cancel(
    ids: Ids = None,
    *,
    reason: options.ReasonToAct = None,
    by: options.By = None,
    template: options.Template = None,
    tag: options.Tag = None,
    to: options.Addresses = None,
    provider: options.Provider = None,
    error_code: options.ErrorCode = None,
    entity_: options.Entity = None,
    since: options.Since = None,
    until: options.Until = None,
    limit: Most = 100,
    rate: options.Rate = None,
    dry_run: options.DryRun = False,
    yes: options.Yes = False,
    json: options.Json = False,
) -> None:
    """Don't send PENDING messages: they end FAILED, coded cancelled. What is being sent can't be called back."""
    from outbox_mail.operations.messages.actions import CANCEL

    wanted = filter_of(
        template=template,
        tag=tag,
        to=to,
        provider=provider,
        error_code=error_code,
        entity_=entity_,
        since=since,
        until=until,
    )
    how = How(limit, rate, dry_run=dry_run, yes=yes, json=json)
    do(CANCEL, ids or [], wanted, how, by=by, reason=reason)


def discard(
    ids: Ids = None,
    *,
    reason: options.ReasonToAct = None,
    by: options.By = None,
    template: options.Template = None,
    tag: options.Tag = None,
    to: options.Addresses = None,
    provider: options.Provider = None,
    error_code: options.ErrorCode = None,
    entity_: options.Entity = None,
    since: options.Since = None,
    until: options.Until = None,
    failed_since: options.FailedSince = None,
    limit: Most = 100,
    rate: options.Rate = None,
    dry_run: options.DryRun = False,
    yes: options.Yes = False,
    json: options.Json = False,
) -> None:
    """Put FAILED messages aside: seen, and not to be sent.

    They stay FAILED, coded discarded, with what they failed of behind your reason, until retention removes them.
    """
    from outbox_mail.operations.messages.actions import DISCARD

    wanted = filter_of(
        template=template,
        tag=tag,
        to=to,
        provider=provider,
        error_code=error_code,
        entity_=entity_,
        since=since,
        until=until,
        failed_since=failed_since,
    )
    how = How(limit, rate, dry_run=dry_run, yes=yes, json=json)
    do(DISCARD, ids or [], wanted, how, by=by, reason=reason)


def erase(
    ids: Ids = None,
    *,
    to: options.Addresses = None,
    entity_: options.Entity = None,
    again: Annotated[
        bool, typer.Option("--again", help="All that was erased and has come back, because a backup was restored.")
    ] = False,
    lists: Annotated[
        list[Path] | None,
        typer.Option("--list", help="With --again: a list of erasures, or an exported history; may be repeated."),
    ] = None,
    by: options.By = None,
    reason: options.Why = None,
    yes: options.Yes = False,
    json: options.Json = False,
) -> None:
    """Remove finished messages for good, with their failed attempts and archived copies, before retention does.

    For a person who wants their data gone. PENDING and SENDING messages stay, and are told: cancel them first. With
    --to the whole table is read: seconds for each million messages.

    --again also cancels and removes PENDING ones. Where an erasure broke off, they stay and are told. It knows of
    erasures by the journal, by the file that OUTBOX_MAIL_ERASURE_LIST names, and by each --list.
    """
    if again or lists:
        if ids or to or entity_ or not again:
            raise UsageError("--again", "it goes with --list, and with no messages of your choice", "See --help")
        _erase_again(lists or [], by=who(by), yes=yes, json=json)
        return
    from outbox_mail.operations.filters import message_id
    from outbox_mail.operations.privacy import erasure
    from outbox_mail.operations.privacy.leftover_files import count_left, files_not_stored

    wanted = filter_of(to=to, entity_=entity_)
    _one_choice(ids, wanted)
    name = who(by)
    with database() as connection:
        found = erasure.find(connection, wanted) if wanted else [message_id(id_) for id_ in ids or ()]
        if found and wanted and not yes:
            confirm(f"erase {messages(len(found))}?")
        files = files_not_stored(connection, found, owned_stores())
        erased = erasure.erase(
            connection, found, by=name, reason=reason, wanted=wanted, outbox=channel(), listed_in=_list_of_erasures()
        )
    # What was found, and is gone by now, went with retention or somebody else's erasure: that is what was asked for.
    missing = erased.missing if ids else ()
    refused = {**erased.refused, **dict.fromkeys(missing, "there is no such message")}
    tell_files_left(count_left(files, erased.done))
    _tell("erase", "erased", erased.done, refused, json=json)


def _erase_again(lists: list[Path], *, by: str, yes: bool, json: bool) -> None:
    from outbox_mail.operations.privacy import reapply_erasures
    from outbox_mail.operations.privacy.leftover_files import count_left, files_not_stored

    kept = _list_of_erasures()
    lists = [*lists, *([Path(kept)] if kept and Path(kept).exists() else [])]
    if not lists:
        sys.stderr.write("outbox-mail: no --list: a restored journal lacks what was erased after the backup\n")
    with database() as connection:
        returned = reapply_erasures.find(connection, lists)
        if (count := len(returned.mail) + len(returned.deliveries) + len(returned.events)) and not yes:
            confirm(f"erase {messages(count)} again?")
        files = files_not_stored(connection, returned.mail, owned_stores())
        erased = reapply_erasures.erase(connection, returned, by=by, listed_in=kept)
    tell_files_left(count_left(files, erased.done))
    _tell("erase", "erased again", erased.done, erased.refused, json=json)


def _list_of_erasures() -> str:
    return setting("OUTBOX_MAIL_ERASURE_LIST") or ""


def owned_stores() -> list[str]:
    """From the environment alone, as ``setting``."""
    return [store.strip() for store in (setting("OUTBOX_MAIL_OWNED_STORES") or "").split(",") if store.strip()]


def tell_files_left(files: int) -> None:
    """Attachment files that stay behind erased messages."""
    from outbox_mail.operations.privacy.leftover_files import advice

    if files:
        sys.stderr.write(f"outbox-mail: {advice(files)}\n")


def filter_of(
    *,
    entity_: str | None,
    to: list[str] | None = None,
    template: str | None = None,
    tag: str | None = None,
    provider: str | None = None,
    error_code: str | None = None,
    since: str | None = None,
    until: str | None = None,
    failed_since: str | None = None,
) -> Filter | None:
    """What was typed; None when that was nothing."""
    from outbox_mail.operations.filters import Filter

    outbox = channel()
    wanted = Filter(
        kind=template,
        tag=tag,
        recipient=recipients(to) or None,
        provider=provider,
        error_code=error_code,
        entity=entity(entity_),
        created_since=moment("since", since),
        created_until=moment("until", until),
        failed_since=moment("failed-since", failed_since),
        outbox=outbox,
    )
    return None if wanted == Filter(outbox=outbox) else wanted


@dataclass(frozen=True, slots=True)
class How:
    """What a person says of the way in which many messages are changed."""

    limit: int
    rate: float | None = None
    first: bool = False
    dry_run: bool = False
    yes: bool = False
    json: bool = False


def do(action: Action, ids: list[str], wanted: Filter | None, how: How, *, by: str | None, reason: str | None) -> None:
    """Do ``action`` to the messages that were named by id or found by the filter, and tell what became of them."""
    from outbox_mail.operations.filters import message_id
    from outbox_mail.operations.messages.actions import act_on_all, find, refusal, sort_within_ordering_keys
    from outbox_mail.operations.messages.canary import act_after_trial

    _one_choice(ids, wanted)
    why = "" if how.dry_run else given(reason)
    name, outbox = who(by), channel()
    with database() as connection:
        if how.dry_run:
            _rehearse(connection, action, [message_id(id_) for id_ in ids], wanted, how)
            return
        if wanted:
            found = find(connection, action, wanted, limit=how.limit)
            if not found:
                doubt_filter(connection, wanted)
        else:
            found = sort_within_ordering_keys(connection, action, [message_id(id_) for id_ in ids], outbox)
        if wanted and found and not how.yes:
            confirm(f"{action.name} {_of_all(connection, action, found, wanted, how)}?")
        act_on = act_after_trial if how.first else act_on_all
        with Progress(action.done, len(found), shown=not how.json) as progress:
            done = act_on(
                connection,
                action,
                found,
                by=name,
                reason=why,
                outbox=outbox,
                wanted=wanted,
                rate=how.rate,
                on_progress=progress,
            )
        left = found[progress.gone_through :]
        refused = (
            {id_: str(refusal(connection, action, id_, outbox)) for id_ in found if id_ not in {*done, *left}}
            if ids
            else {}
        )
    if ids:
        _tell(action.name, action.done, done, refused, json=how.json)
    elif how.json:
        print_json({"action": action.name, "found": len(found), "done": done, "refused": []})
    else:
        console().print(f"{messages(len(done))} {action.done}.")
        if changed := len(found) - len(left) - len(done):
            console().print(f"{changed} changed meanwhile and were left.")
        if len(found) == how.limit and not left:
            console().print("There may be more: run it again, or with a larger --limit.")
    if left:
        sys.stderr.write(f"outbox-mail: stopped: {messages(len(left))} left as they were\n")
        raise typer.Exit(1)


def _of_all(connection: Connection[Any], action: Action, found: Sequence[UUID], wanted: Filter, how: How) -> str:
    """How many there are, and how many match that are more than ``--limit``."""
    from outbox_mail.operations.messages.actions import count

    if len(found) < how.limit:
        return messages(len(found))
    try:
        total = count(connection, action, wanted)
    except OutboxMailError:
        return f"{messages(len(found))} (more match)"
    if total <= len(found):
        return messages(len(found))
    return f"{messages(len(found))}, the oldest of {counted(total)} (see --limit)"


def _rehearse(
    connection: Connection[Any], action: Action, ids: Sequence[UUID], wanted: Filter | None, how: How
) -> None:
    """Tell what would be done, and do nothing."""
    from outbox_mail.operations.messages.actions import MAX_FOUND, find, groups

    outbox = channel()
    matching = find(connection, action, wanted, limit=MAX_FOUND) if wanted else ids
    parts = groups(connection, action, matching, outbox)
    if wanted and not matching:
        doubt_filter(connection, wanted)
    total = sum(part.messages for part in parts)
    found = min(total, how.limit) if wanted else total
    if how.json:
        print_json({"action": action.name, "dry_run": True, "found": found, "matching": total, "groups": parts})
        return
    if parts:
        rows = [(part.kind, part.error_code or "", f"{part.messages:,}", str(part.example)) for part in parts]
        console().print(table((outbox.kind, "code", "messages", "the oldest of them"), rows, right=("messages",)))
    rest = f", the oldest. For all of them add --limit {total}" if found < total else ""
    console().print(f"This would {action.name} {messages(found)}{rest}. Nothing was changed.")


def _tell(name: str, word: str, done: Sequence[UUID], refused: Mapping[UUID, str], *, json: bool) -> None:
    """What became of each message; ends the command with 1 when any was refused."""
    if json:
        reasons = [{"id": id_, "reason": reason} for id_, reason in refused.items()]
        print_json({"action": name, "found": len(done) + len(refused), "done": done, "refused": reasons})
    elif done or not refused:
        console().print(f"{done[0] if len(done) == 1 else messages(len(done))} {word}.")
    for id_, reason in refused.items():
        sys.stderr.write(f"outbox-mail: {safe(id_)}: {safe(reason)}\n")
    if refused:
        raise typer.Exit(1)


def _one_choice(ids: Sequence[str] | None, wanted: Filter | None) -> None:
    if bool(ids) == bool(wanted):
        raise UsageError("messages", "both are there" if ids else "none are named", "Give ids or a filter: see --help")


def given(reason: str | None) -> str:
    """The reason, which whoever changes something must give."""
    if reason is None:
        raise UsageError("--reason", "it is missing", 'Say why: --reason "ticket 4711"')
    return reason


def confirm(question: str) -> None:
    """Go on only if the person says so."""
    if not sys.stdin.isatty():
        raise UsageError("--yes", "nobody can be asked here", f"Add --yes to {question.rstrip('?')}")
    typer.confirm(question, abort=True, err=True)
