"""The flow that the commands that change messages share: select, confirm, apply and report."""

import sys
from dataclasses import dataclass, replace
from typing import Annotated
lazy from collections.abc import Mapping, Sequence
lazy from typing import Any
lazy from uuid import UUID

import typer
lazy from psycopg import Connection

from outbox_mail.cli.environment import connect_database
from outbox_mail.cli.output import (
    build_table,
    create_console,
    escape_control_characters,
    format_message_count,
    print_json,
)
from outbox_mail.cli.parsing import get_operator_name
from outbox_mail.cli.progress import BulkProgressBar
from outbox_mail.cli.suggestions import check_owners, explain_empty_filter, warn_unsearched_subjects
from outbox_mail.errors import OutboxMailError, UsageError
from outbox_mail.operations.messages.action_registry import (
    CANCEL,
    REQUEUE,
    REQUEUE_REPLACED,
    MessageAction,
    format_rows,
)
lazy from outbox_mail.operations.events.requeue_order import find_out_of_order_deliveries
lazy from outbox_mail.operations.filters import MessageFilter, parse_message_id
lazy from outbox_mail.operations.messages.actions import (
    build_action_error,
    describe_requeueable_messages,
    find_requeueable_messages,
)
lazy from outbox_mail.operations.messages.eligibility import (
    count_eligible_messages,
    count_emails_to_others,
    group_eligible_messages,
)
lazy from outbox_mail.operations.messages.replaced_emails import find_replacements
lazy from outbox_mail.operations.messages.selection import ActionResult, apply_to_selection
lazy from outbox_mail.operations.messages.sent_ids import find_emails_with_several_recipients
lazy from outbox_mail.operations.messages.targets import (
    ActionTargets,
    count_targets,
    covers_unrouted_events,
    find_event_targets,
    find_target_owners,
    find_targets,
    group_targets,
)
lazy from outbox_mail.operations.messages.unrouted_events import (
    describe_unfinished_backfills,
    describe_unroutable_events,
)
lazy from outbox_mail.outbox.records import Outbox

Ids = Annotated[
    list[str] | None,
    typer.Argument(
        metavar="[ID]...", help="The ids of the messages to act on. Pass either ids or filter options, not both."
    ),
]
Limit = Annotated[
    int | None, typer.Option("--limit", help="Change only this many matches, oldest first. Default: all matches.")
]


@dataclass(frozen=True, slots=True)
class BulkOptions:
    """Command options that control a bulk action."""

    limit: int | None
    rate: float | None = None
    first: bool = False
    dry_run: bool = False
    force: bool = False
    yes: bool = False
    json: bool = False


def run_action(
    action: MessageAction,
    ids: list[str],
    filter_options: MessageFilter,
    bulk_options: BulkOptions,
    *,
    by: str | None,
    reason: str | None,
) -> None:
    """Apply ``action`` to the messages selected by id or filter, and print the result."""
    outbox = filter_options.outbox
    # With ids, the destination chooses among the deliveries of an event.
    narrows_ids = bool(ids) and outbox.has_destinations
    if narrows_ids:
        criteria = require_ids_or_filter(ids, replace(filter_options, provider=None))
    else:
        criteria = require_ids_or_filter(ids, filter_options)
    targets = ActionTargets([parse_message_id(id_) for id_ in ids])
    audit_reason = "" if bulk_options.dry_run else require_reason(reason)
    operator = get_operator_name(by)
    with connect_database() as connection:
        if narrows_ids:
            targets = find_event_targets(connection, action, targets.ids, outbox, filter_options.provider)
        if ids and bulk_options.limit is not None and bulk_options.limit < len({*targets.ids, *targets.unrouted}):
            raise UsageError("--limit", "applies only to filters", "Remove --limit, or pass fewer ids")
        misses_matches = False
        if criteria:
            check_owners(*find_target_owners(connection, action, criteria))
            criteria = _resolve_partial_recipients(connection, action, criteria, bulk_options)
            misses_matches = warn_unsearched_subjects(connection, action, criteria)
            misses_matches |= _warn_about_future_deliveries(connection, action, criteria)
            _report_emails_with_several_recipients(connection, action, criteria)
        action = _confirm_if_replaced(connection, action, targets.ids, bulk_options)
        if bulk_options.dry_run:
            _print_dry_run(connection, action, targets, criteria, bulk_options, outbox)
            _report_ineligible_ids(connection, action, targets, outbox)
            return
        if criteria:
            targets, beyond_limit = _select_and_confirm(connection, action, criteria, bulk_options)
        else:
            beyond_limit = 0
            _warn_if_out_of_order(connection, action, outbox, targets.ids)
        with BulkProgressBar(action.done, len(targets.ids), shown=not bulk_options.json) as progress:
            result = apply_to_selection(
                connection,
                action,
                targets.ids,
                by=operator,
                reason=audit_reason,
                outbox=outbox,
                criteria=criteria,
                rate=bulk_options.rate,
                canary=bulk_options.first,
                on_progress=progress,
                unrouted=targets.unrouted,
            )
        failed = set(result.unstopped)
        if ids:
            failed.update(result.ineligible)
        # A delivery that a relay created after the selection is not among the targets' ids.
        refused = {
            id_: str(build_action_error(connection, action, id_, outbox))
            for id_ in dict.fromkeys([*targets.ids, *failed])
            if id_ in failed
        }
    # A match that failed or was cancelled in the meantime will not be sent, which is what a cancellation asks for.
    # One that a requeue finds changed has been handled by someone else, such as an overlapping cron job.
    if criteria and not (action.waits_for_workers or action.resumes_delivery):
        refused |= dict.fromkeys(result.ineligible, "it changed after it was selected")
    _print_action_result(result, refused, by_id=bool(ids), beyond_limit=beyond_limit, json=bulk_options.json)
    if misses_matches:
        raise typer.Exit(1)


def _confirm_if_replaced(
    connection: Connection[Any], action: MessageAction, ids: Sequence[UUID], bulk_options: BulkOptions
) -> MessageAction:
    """Return the action to apply. The requeue of one email that a resend has replaced must be confirmed."""
    copy = find_replacements(connection, ids).get(ids[0]) if action is REQUEUE and len(ids) == 1 else None
    if copy is None:
        return action
    sys.stderr.write(f"outbox-mail: this email has been resent to a corrected address, as {copy}\n")
    if not (bulk_options.yes or bulk_options.dry_run):
        confirm("send it to its original recipients too?")
    return REQUEUE_REPLACED


def _warn_about_future_deliveries(connection: Connection[Any], action: MessageAction, criteria: MessageFilter) -> bool:
    """Say which events ``events cancel`` cannot reach yet. Return whether it is certain to miss any."""
    if not covers_unrouted_events(action, criteria.outbox):
        return False
    unroutable = describe_unroutable_events(connection, criteria)
    warning = unroutable or describe_unfinished_backfills(connection, criteria)
    if warning:
        sys.stderr.write(f"outbox-mail: {escape_control_characters(warning)}\n")
    return bool(unroutable)


def _report_emails_with_several_recipients(
    connection: Connection[Any], action: MessageAction, criteria: MessageFilter
) -> None:
    """List the emails that ``--sent-ids`` leaves out, so that the operator can check them and pass their ids."""
    ids = find_emails_with_several_recipients(connection, action, criteria)
    if ids:
        sys.stderr.write(
            f"outbox-mail: --sent-ids leaves out {format_message_count(len(ids))} with several recipients, because "
            f"only some of them may have been accepted. If all were, pass the id to outbox-mail {action.name}:\n"
        )
        sys.stderr.writelines(f"{id_}\n" for id_ in ids)


def _resolve_partial_recipients(
    connection: Connection[Any], action: MessageAction, criteria: MessageFilter, bulk_options: BulkOptions
) -> MessageFilter:
    """Let a partial recipient match as it does in a list, unless emails are stored with exactly that address."""
    if not criteria.partial_recipients:
        return criteria
    # An email that was inserted with plain SQL can have an invalid address, such as "root".
    if len(criteria.recipients) == 1 and count_eligible_messages(connection, action, criteria):
        return criteria
    # In a script, it is more likely a truncated address or the heading of a list than a search.
    if bulk_options.yes and not (bulk_options.force or bulk_options.dry_run):
        raise UsageError(
            "to",
            f"{criteria.partial_recipients[0][:60]!r} is not a full address such as ada@example.com",
            "To act on everyone it matches, remove --yes or add --force",
        )
    return criteria.allow_partial_recipients()


def _select_and_confirm(
    connection: Connection[Any], action: MessageAction, criteria: MessageFilter, bulk_options: BulkOptions
) -> tuple[ActionTargets, int | None]:
    """Find the messages that match a filter, and prompt for confirmation.

    Return them and the number of matches that ``--limit`` leaves out, which is None if it is unknown.
    """
    targets = find_targets(connection, action, criteria, limit=bulk_options.limit)
    if not targets:
        explain_empty_filter(connection, action, criteria, force=bulk_options.force)
        if action is REQUEUE and criteria.outbox.has_destinations and not bulk_options.yes:
            sys.stderr.write(
                "outbox-mail: to retry deliveries that wait for their next attempt, use --status pending\n"
            )
    beyond_limit: int | None = 0
    if len(targets) == bulk_options.limit:
        beyond_limit = _count_beyond_limit(connection, action, criteria, len(targets))
    _warn_if_cancelling_for_others(connection, action, criteria, targets.ids)
    _warn_if_out_of_order(connection, action, criteria.outbox, targets.ids)
    if targets and not bulk_options.yes:
        confirm(f"{action.name} {_describe_selection(criteria.outbox, len(targets), beyond_limit)}?")
    return targets, beyond_limit


def _print_action_result(
    result: ActionResult, refused: Mapping[UUID, str], *, by_id: bool, beyond_limit: int | None, json: bool
) -> None:
    """Print the result. Exit with status 1 if a message was refused or the user stopped the action."""
    action, done, out = result.action, result.done, create_console()
    if json:
        remaining = None if beyond_limit is None else beyond_limit + len(result.remaining)
        print_json(
            {
                "action": action.name,
                "found": result.total,
                "done": done,
                "refused": list_reasons(refused),
                "remaining": remaining,
            }
        )
    elif not by_id:
        out.print(f"{format_rows(result.outbox, len(done))} {action.done}.")
        if result.ineligible:
            out.print(result.describe_outdated_matches())
        if beyond_limit != 0:
            out.print(_describe_matches_beyond_limit(result.outbox, beyond_limit))
    elif done or not refused:
        subject = str(done[0]) if len(done) == 1 else format_rows(result.outbox, len(done))
        out.print(f"{subject} {action.done}.")
    if by_id:
        print_refusals(refused)
    _print_warning(result, by_id=by_id)
    if result.remaining:
        left = format_rows(result.outbox, len(result.remaining))
        sys.stderr.write(f"outbox-mail: the action was stopped early, with {left} left unchanged\n")
    if refused or result.remaining:
        raise typer.Exit(1)


def _print_warning(result: ActionResult, *, by_id: bool) -> None:
    # With ids, each message that was left unchanged has its own refusal.
    warning = f"{result.arrival_warning} {result.wait_warning}".strip() if by_id else result.warning
    if warning:
        sys.stderr.write(f"outbox-mail: {escape_control_characters(warning)}\n")


def _warn_if_cancelling_for_others(
    connection: Connection[Any], action: MessageAction, criteria: MessageFilter, ids: Sequence[UUID]
) -> None:
    """Warn if ``cancel --to`` matches emails on which the address is only copied."""
    if action is not CANCEL or not criteria.recipients or criteria.matches_partial_recipients:
        return
    count = count_emails_to_others(connection, ids, criteria.recipients)
    if count:
        sys.stderr.write(
            f"outbox-mail: --to also matches {format_message_count(count)} to other people, with the address in Cc or "
            "Bcc. Cancelling stops an email for all its recipients. To choose emails, pass their ids\n"
        )


def _warn_if_out_of_order(
    connection: Connection[Any], action: MessageAction, outbox: Outbox, ids: Sequence[UUID]
) -> None:
    """Warn if ``events requeue`` would send an event after a later one of the same entity."""
    if action is not REQUEUE or not outbox.has_destinations:
        return
    late = find_out_of_order_deliveries(connection, ids)
    if late:
        sys.stderr.write(
            f"outbox-mail: warning: {format_rows(outbox, len(late))} would arrive out of order, because the "
            "destination has already received a later event of the same entity\n"
        )


def _count_beyond_limit(
    connection: Connection[Any], action: MessageAction, criteria: MessageFilter, limit: int
) -> int | None:
    """Count the matches that ``--limit`` leaves out. Return None if counting them times out."""
    try:
        return max(0, count_targets(connection, action, criteria) - limit)
    except OutboxMailError:
        return None


def _describe_matches_beyond_limit(outbox: Outbox, count: int | None) -> str:
    if count is None:
        return "There may be more matches. To include them, omit --limit."
    return f"--limit left {format_rows(outbox, count)} unchanged."


def _describe_selection(outbox: Outbox, count: int, beyond_limit: int | None) -> str:
    """Describe the number of selected messages, and the total number of matches if ``--limit`` was reached."""
    selected = format_rows(outbox, count)
    if beyond_limit is None:
        return f"{selected} (more may match the filter)"
    if beyond_limit:
        return f"{selected}, the oldest of {count + beyond_limit:,} (see --limit)"
    return selected


def _print_dry_run(
    connection: Connection[Any],
    action: MessageAction,
    targets: ActionTargets,
    criteria: MessageFilter | None,
    bulk_options: BulkOptions,
    outbox: Outbox,
) -> None:
    """Print what the action would do without changing anything."""
    matching = find_targets(connection, action, criteria) if criteria else targets
    groups = group_targets(connection, action, matching, outbox)
    if criteria and not matching:
        explain_empty_filter(connection, action, criteria, force=bulk_options.force)
    if criteria:
        _warn_if_cancelling_for_others(connection, action, criteria, matching.ids[: bulk_options.limit])
    _warn_if_out_of_order(connection, action, outbox, matching.ids[: bulk_options.limit])
    requeueable = find_requeueable_messages(connection, action, outbox, criteria)
    if requeueable:
        sys.stderr.write(f"outbox-mail: {describe_requeueable_messages(requeueable, outbox)}\n")
    total = sum(group.messages for group in groups)
    selected_count = total
    if criteria and bulk_options.limit:
        selected_count = min(total, bulk_options.limit)
    if bulk_options.json:
        print_json(
            {"action": action.name, "dry_run": True, "found": selected_count, "matching": total, "groups": groups}
        )
        return
    if groups:
        rows = [(group.kind, group.error_code or "", f"{group.messages:,}", str(group.example)) for group in groups]
        create_console().print(
            build_table((outbox.kind, "code", "messages", "oldest message"), rows, right=("messages",))
        )
    selection = format_rows(outbox, selected_count)
    if selected_count < total:
        selection += f", the oldest of {total:,}"
    create_console().print(f"This would {action.name} {selection}. Nothing was changed.")


def _report_ineligible_ids(
    connection: Connection[Any], action: MessageAction, targets: ActionTargets, outbox: Outbox
) -> None:
    """Print why a dry run leaves out some of the given ids. Exit with status 1 if it leaves out all of them."""
    ineligible = [id_ for id_ in targets.ids if not group_eligible_messages(connection, action, [id_], outbox)]
    print_refusals({id_: str(build_action_error(connection, action, id_, outbox)) for id_ in ineligible})
    if targets and len(ineligible) == len(targets):
        raise typer.Exit(1)


def print_refusals(refused: Mapping[UUID, str]) -> None:
    """Write each refused id and its reason to standard error."""
    for id_, reason in refused.items():
        sys.stderr.write(f"outbox-mail: {escape_control_characters(id_)}: {escape_control_characters(reason)}\n")


def list_reasons(refused: Mapping[UUID, str]) -> list[dict[str, object]]:
    """Return the refused ids and their reasons, for ``--json`` output."""
    return [{"id": id_, "reason": reason} for id_, reason in refused.items()]


def require_ids_or_filter(ids: Sequence[str] | None, criteria: MessageFilter) -> MessageFilter | None:
    """Return the filter, or None if the messages are selected by id."""
    has_filter = criteria != type(criteria)(outbox=criteria.outbox)
    advice = "Pass either message ids or filter options (see --help)"
    if ids and has_filter:
        raise UsageError("messages", "ids and filters cannot be combined", advice)
    if ids:
        return None
    if not has_filter:
        raise UsageError("messages", "no messages were selected", advice)
    return criteria


def require_reason(reason: str | None) -> str:
    """Return the value of ``--reason``, or raise ``UsageError`` if it is missing."""
    if reason is None:
        raise UsageError("--reason", "is required", 'Pass a reason, such as --reason "ticket 4711"')
    return reason


def confirm(question: str) -> None:
    """Prompt for confirmation and abort if the user declines."""
    if not sys.stdin.isatty():
        raise UsageError(
            "--yes", "cannot prompt for confirmation without a terminal", f"Add --yes to {question.rstrip('?')}"
        )
    typer.confirm(question, abort=True, err=True)
