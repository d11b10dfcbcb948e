"""Report the active pauses and maintenance windows of email or events."""

import shlex
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from typing import Any

from psycopg import Connection

from outbox_mail.operations.doctor.finding import CheckResult, Topic, pluralize, report_problem, report_warning
from outbox_mail.operations.formatting import format_capped_count, format_command
from outbox_mail.operations.holds.listing import Hold, describe_hold_target, redact_personal_data_in_hold
from outbox_mail.operations.holds.scope import HoldScope
from outbox_mail.operations.messages.action_registry import get_row_noun
from outbox_mail.outbox.holds.kinds import is_maintenance
from outbox_mail.outbox.records import Outbox
from outbox_mail.outbox.stats.queue_counts import count_messages_by_hold


def report_pauses(connection: Connection[Any], outbox: Outbox, name: str, paused: Sequence[Hold]) -> list[CheckResult]:
    """Report the given active holds as one warning, or as a problem if one of them seems to have been forgotten."""
    if not paused:
        return []
    waiting = count_messages_by_hold(connection, outbox, [hold.id for hold in paused])
    listed = "; ".join(
        f"{describe_hold_target(hold.scope, hold.value, outbox, quoted=False)} by {hold.held_by}: {hold.reason}"
        for hold in paused[:5]
    )
    forgotten = [hold for hold in paused if is_forgotten(hold) and waiting[hold.id]]
    advice = get_pause_advice(outbox, is_overdue=bool(forgotten))
    command = f"To end the pause: {_format_resume_command((forgotten or paused)[0], outbox)}"
    brief = "; ".join(
        describe_pause(redact_personal_data_in_hold(hold, outbox), outbox)
        + _format_held_count(waiting[hold.id], outbox)
        for hold in paused
    )
    report = report_problem if forgotten else report_warning
    result = report(name, f"{len(paused)} active: {listed}", advice, brief)
    return [result.about(Topic.HOLDS, commands=command)]


def get_pause_advice(outbox: Outbox, *, is_overdue: bool) -> str:
    """Return the advice for a pause. It is overdue if it seems to have been forgotten and messages are waiting."""
    if is_overdue:
        return f"{outbox.plural_noun.capitalize()} have been waiting for a long time, and this hold has no end time"
    return f"Paused {outbox.plural_noun} wait until delivery is resumed"


def format_waiting_count(number: int, outbox: Outbox) -> str:
    """Return a suffix such as ", 3 events waiting", or an empty string if nothing is waiting."""
    if not number:
        return ""
    return f", {format_capped_count(number)} {pluralize(number, outbox.noun, outbox.plural_noun)} waiting"


def _format_held_count(number: int, outbox: Outbox) -> str:
    # A hold may cover several destinations, where one event has a delivery for each.
    if outbox.has_destinations and number:
        return f", {format_capped_count(number)} {get_row_noun(outbox, number)} waiting"
    return format_waiting_count(number, outbox)


def describe_pause(hold: Hold, outbox: Outbox) -> str:
    """Describe a pause or maintenance window for display, for example "provider ses is paused"."""
    until = f" until {hold.until.astimezone(UTC):%Y-%m-%d %H:%M} UTC" if hold.until else ""
    state = "in maintenance" if is_maintenance(hold.kind, hold.reason) else "paused"
    return f"{describe_hold_target(hold.scope, hold.value, outbox, quoted=False)} is {state}{until}"


def _format_resume_command(hold: Hold, outbox: Outbox) -> str:
    """Return the command that ends a hold. A tag or ordering key that may be personal data becomes ``VALUE``."""
    if hold.scope == HoldScope.ALL:
        return format_command(outbox, "resume all")
    is_personal = redact_personal_data_in_hold(hold, outbox).value != hold.value
    value = "VALUE" if is_personal else shlex.quote(hold.value)
    scope = outbox.provider_label if hold.scope == HoldScope.PROVIDER else hold.scope
    return format_command(outbox, f"resume {scope} {value}")


def is_forgotten(hold: Hold) -> bool:
    """Return whether a pause or maintenance window has no end time and has lasted unusually long.

    The limit is one hour for a pause and four hours for maintenance, as in the Prometheus alerts.
    """
    hours = 4 if is_maintenance(hold.kind, hold.reason) else 1
    since = hold.starts_at or hold.created_at
    return hold.until is None and datetime.now(UTC) - since > timedelta(hours=hours)
