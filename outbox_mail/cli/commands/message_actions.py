"""The ``requeue``, ``cancel``, ``discard`` and ``skip`` commands, for emails and for events.

Each function declares a command's options. The help text comes from the ``MessageAction``.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, Final

import typer

from outbox_mail.cli import options
from outbox_mail.cli.commands.actions import BulkOptions, Ids, Limit, build_filter, run_action
from outbox_mail.operations.messages.action_registry import CANCEL, DISCARD, REQUEUE, SKIP, MessageAction, list_actions

EventIds = Annotated[
    list[str] | None,
    typer.Argument(
        metavar="[ID]...", help="Event ids or delivery ids. The only filter that applies to ids is --destination."
    ),
]


def requeue(
    ids: Ids = None,
    *,
    reason: options.ActionReason = None,
    by: options.OperatorName = None,
    template: options.Template = None,
    tag: options.Tag = None,
    to: options.Addresses = None,
    provider: options.Provider = None,
    error_code: options.ErrorCode = None,
    entity_: options.Entity = None,
    since: options.Since = None,
    until: options.Until = None,
    failed_since: options.FailedSince = None,
    limit: Limit = None,
    rate: options.Rate = None,
    first: options.CanaryFirst = False,
    dry_run: options.DryRun = False,
    force: options.Force = False,
    yes: options.Yes = False,
    json: options.Json = False,
) -> None:
    """Requeue emails."""
    from outbox_mail.mail.outbox import MAIL

    criteria = build_filter(
        MAIL,
        kind=template,
        tag=tag,
        to=to,
        provider=provider,
        error_code=error_code,
        entity_=entity_,
        since=since,
        until=until,
        failed_since=failed_since,
    )
    bulk_options = BulkOptions(limit, rate, first=first, dry_run=dry_run, force=force, yes=yes, json=json)
    run_action(REQUEUE, ids or [], criteria, bulk_options, by=by, reason=reason)


def requeue_events(
    ids: EventIds = None,
    *,
    reason: options.ActionReason = None,
    by: options.OperatorName = None,
    type_: options.EventType = None,
    tag: options.Tag = None,
    destination: options.Destination = None,
    error_code: options.ErrorCode = None,
    entity_: options.Entity = None,
    since: options.Since = None,
    until: options.Until = None,
    failed_since: options.FailedSince = None,
    limit: Limit = None,
    rate: options.Rate = None,
    first: options.CanaryFirst = False,
    dry_run: options.DryRun = False,
    force: options.Force = False,
    yes: options.Yes = False,
    json: options.Json = False,
) -> None:
    """Requeue event deliveries."""
    from outbox_mail.events.outbox import EVENTS

    criteria = build_filter(
        EVENTS,
        kind=type_,
        tag=tag,
        provider=destination,
        error_code=error_code,
        entity_=entity_,
        since=since,
        until=until,
        failed_since=failed_since,
    )
    bulk_options = BulkOptions(limit, rate, first=first, dry_run=dry_run, force=force, yes=yes, json=json)
    run_action(REQUEUE, ids or [], criteria, bulk_options, by=by, reason=reason)


def cancel(
    ids: Ids = None,
    *,
    reason: options.ActionReason = None,
    by: options.OperatorName = None,
    template: options.Template = None,
    tag: options.Tag = None,
    to: options.Addresses = None,
    provider: options.Provider = None,
    error_code: options.ErrorCode = None,
    entity_: options.Entity = None,
    since: options.Since = None,
    until: options.Until = None,
    limit: Limit = None,
    rate: options.Rate = None,
    dry_run: options.DryRun = False,
    force: options.Force = False,
    yes: options.Yes = False,
    json: options.Json = False,
) -> None:
    """Cancel emails."""
    from outbox_mail.mail.outbox import MAIL

    criteria = build_filter(
        MAIL,
        kind=template,
        tag=tag,
        to=to,
        provider=provider,
        error_code=error_code,
        entity_=entity_,
        since=since,
        until=until,
    )
    bulk_options = BulkOptions(limit, rate, dry_run=dry_run, force=force, yes=yes, json=json)
    run_action(CANCEL, ids or [], criteria, bulk_options, by=by, reason=reason)


def cancel_events(
    ids: EventIds = None,
    *,
    reason: options.ActionReason = None,
    by: options.OperatorName = None,
    type_: options.EventType = None,
    tag: options.Tag = None,
    destination: options.Destination = None,
    error_code: options.ErrorCode = None,
    entity_: options.Entity = None,
    since: options.Since = None,
    until: options.Until = None,
    limit: Limit = None,
    rate: options.Rate = None,
    dry_run: options.DryRun = False,
    force: options.Force = False,
    yes: options.Yes = False,
    json: options.Json = False,
) -> None:
    """Cancel event deliveries."""
    from outbox_mail.events.outbox import EVENTS

    criteria = build_filter(
        EVENTS,
        kind=type_,
        tag=tag,
        provider=destination,
        error_code=error_code,
        entity_=entity_,
        since=since,
        until=until,
    )
    bulk_options = BulkOptions(limit, rate, dry_run=dry_run, force=force, yes=yes, json=json)
    run_action(CANCEL, ids or [], criteria, bulk_options, by=by, reason=reason)


def discard(
    ids: Ids = None,
    *,
    reason: options.ActionReason = None,
    by: options.OperatorName = None,
    template: options.Template = None,
    tag: options.Tag = None,
    to: options.Addresses = None,
    provider: options.Provider = None,
    error_code: options.ErrorCode = None,
    entity_: options.Entity = None,
    since: options.Since = None,
    until: options.Until = None,
    failed_since: options.FailedSince = None,
    limit: Limit = None,
    rate: options.Rate = None,
    dry_run: options.DryRun = False,
    force: options.Force = False,
    yes: options.Yes = False,
    json: options.Json = False,
) -> None:
    """Discard emails."""
    from outbox_mail.mail.outbox import MAIL

    criteria = build_filter(
        MAIL,
        kind=template,
        tag=tag,
        to=to,
        provider=provider,
        error_code=error_code,
        entity_=entity_,
        since=since,
        until=until,
        failed_since=failed_since,
    )
    bulk_options = BulkOptions(limit, rate, dry_run=dry_run, force=force, yes=yes, json=json)
    run_action(DISCARD, ids or [], criteria, bulk_options, by=by, reason=reason)


def discard_events(
    ids: EventIds = None,
    *,
    reason: options.ActionReason = None,
    by: options.OperatorName = None,
    type_: options.EventType = None,
    tag: options.Tag = None,
    destination: options.Destination = None,
    error_code: options.ErrorCode = None,
    entity_: options.Entity = None,
    since: options.Since = None,
    until: options.Until = None,
    failed_since: options.FailedSince = None,
    limit: Limit = None,
    rate: options.Rate = None,
    dry_run: options.DryRun = False,
    force: options.Force = False,
    yes: options.Yes = False,
    json: options.Json = False,
) -> None:
    """Discard event deliveries."""
    from outbox_mail.events.outbox import EVENTS

    criteria = build_filter(
        EVENTS,
        kind=type_,
        tag=tag,
        provider=destination,
        error_code=error_code,
        entity_=entity_,
        since=since,
        until=until,
        failed_since=failed_since,
    )
    bulk_options = BulkOptions(limit, rate, dry_run=dry_run, force=force, yes=yes, json=json)
    run_action(DISCARD, ids or [], criteria, bulk_options, by=by, reason=reason)


def skip_events(
    ids: EventIds = None,
    *,
    reason: options.ActionReason = None,
    by: options.OperatorName = None,
    type_: options.EventType = None,
    destination: options.Destination = None,
    error_code: options.ErrorCode = None,
    entity_: options.Entity = None,
    since: options.Since = None,
    until: options.Until = None,
    failed_since: options.FailedSince = None,
    limit: Limit = None,
    rate: options.Rate = None,
    dry_run: options.DryRun = False,
    force: options.Force = False,
    yes: options.Yes = False,
    json: options.Json = False,
) -> None:
    """Skip event deliveries."""
    from outbox_mail.events.outbox import EVENTS

    criteria = build_filter(
        EVENTS,
        kind=type_,
        provider=destination,
        error_code=error_code,
        entity_=entity_,
        since=since,
        until=until,
        failed_since=failed_since,
    )
    bulk_options = BulkOptions(limit, rate, dry_run=dry_run, force=force, yes=yes, json=json)
    run_action(SKIP, ids or [], criteria, bulk_options, by=by, reason=reason)


_COMMANDS: Final[dict[tuple[str, MessageAction], Callable[..., None]]] = {
    ("mail", REQUEUE): requeue,
    ("mail", CANCEL): cancel,
    ("mail", DISCARD): discard,
    ("events", REQUEUE): requeue_events,
    ("events", SKIP): skip_events,
    ("events", CANCEL): cancel_events,
    ("events", DISCARD): discard_events,
}


def add_commands(app: typer.Typer, channel: str) -> None:
    """Add a command for each of the channel's actions."""
    for action in list_actions(channel):
        app.command(action.name, help=action.get_help(channel))(_COMMANDS[channel, action])
