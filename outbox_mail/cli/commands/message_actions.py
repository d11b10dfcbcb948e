"""The ``requeue``, ``cancel``, ``discard`` and ``skip`` commands, for emails and for events.

The help text comes from the ``MessageAction``, and the filter options are those of the channel's list.
"""

import sys
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Any

import typer

from outbox_mail.cli import options
from outbox_mail.cli.commands.actions import BulkOptions, Ids, Limit, run_action
from outbox_mail.cli.filter_options import Command, add_filter_options, build_filter
from outbox_mail.errors import UsageError
from outbox_mail.operations.messages.action_registry import REQUEUE, MessageAction, list_actions
from outbox_mail.outbox.status import Status
from outbox_mail.text import format_quantity
lazy from outbox_mail.operations.filters import MessageFilter
lazy from outbox_mail.operations.messages.retry_deliveries import build_retry_action
lazy from outbox_mail.operations.messages.sent_ids import read_sent_ids
lazy from outbox_mail.settings import load_settings

EventIds = Annotated[
    list[str] | None,
    typer.Argument(
        metavar="[ID]...", help="Event ids or delivery ids. The only filter that applies to ids is --destination."
    ),
]
_SentIds = Annotated[
    Path | None,
    typer.Option(
        metavar="FILE",
        help="Select only the messages that a provider or --destination has accepted. FILE has an id or a Message-ID "
        "in its first column. Emails with several recipients are left out.",
    ),
]


def _build_sending_command(action: MessageAction, channel: str) -> Command:
    def command(
        ids: Ids = None,
        *,
        reason: options.ActionReason = None,
        by: options.OperatorName = None,
        limit: Limit = None,
        rate: options.Rate = None,
        first: options.CanaryFirst = False,
        dry_run: options.DryRun = False,
        force: options.Force = False,
        yes: options.Yes = False,
        json: options.Json = False,
        **filters: Any,
    ) -> None:
        bulk_options = BulkOptions(limit, rate, first=first, dry_run=dry_run, force=force, yes=yes, json=json)
        criteria = build_filter(channel, filters)
        chosen = action
        if action is REQUEUE and channel == "events" and criteria.status is Status.PENDING:
            chosen = build_retry_action(load_settings().send_deadline_seconds)
            if ids:
                # The status has chosen the action, and is not a filter that conflicts with the ids.
                criteria = replace(criteria, status=None)
        run_action(chosen, ids or [], criteria, bulk_options, by=by, reason=reason)

    return command


def _build_stopping_command(action: MessageAction, channel: str) -> Command:
    def command(
        ids: Ids = None,
        *,
        reason: options.ActionReason = None,
        by: options.OperatorName = None,
        sent_ids: _SentIds = None,
        limit: Limit = None,
        dry_run: options.DryRun = False,
        force: options.Force = False,
        yes: options.Yes = False,
        json: options.Json = False,
        **filters: Any,
    ) -> None:
        bulk_options = BulkOptions(limit, None, dry_run=dry_run, force=force, yes=yes, json=json)
        criteria = build_filter(channel, filters)
        if sent_ids is not None:
            if ids:
                raise UsageError("--sent-ids", "cannot be combined with ids", "Add the ids to the file")
            criteria = _restrict_to_sent_ids(criteria, sent_ids)
        run_action(action, ids or [], criteria, bulk_options, by=by, reason=reason)

    return command


def _restrict_to_sent_ids(criteria: MessageFilter, path: Path) -> MessageFilter:
    """Return a filter that also requires a message to be listed in the file. Warn about lines that are not ids."""
    if criteria.outbox.has_destinations and criteria.provider is None:
        raise UsageError(
            "--sent-ids",
            "requires --destination, because an event that one destination has may not have reached the others",
            "Name the destination that accepted these events",
        )
    ids, ignored_lines = read_sent_ids(path)
    if ignored_lines:
        sys.stderr.write(
            f"outbox-mail: --sent-ids read {format_quantity(len(ids), 'id')}, and ignored "
            f"{format_quantity(len(ignored_lines), 'line')} with other text, starting at line {ignored_lines[0]:,}\n"
        )
    return replace(criteria, sent_ids=ids)


def add_commands(app: typer.Typer, channel: str) -> None:
    """Add a command for each of the channel's actions."""
    for action in list_actions(channel):
        if action.resumes_delivery:
            command = _build_sending_command(action, channel)
        else:
            command = _build_stopping_command(action, channel)
        if channel == "events":
            command.__annotations__["ids"] = EventIds
        app.command(action.name, help=action.get_help(channel))(add_filter_options(channel)(command))
