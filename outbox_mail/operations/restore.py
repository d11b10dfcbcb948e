"""Prepare a database that was restored from a backup, before anything is delivered from it.

Each step commits on its own, the pause first, and repeating a step does no harm. No step is skipped because the audit
log shows an earlier run: that entry may itself have come from the backup.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

from psycopg import Connection

from outbox_mail.events.outbox import EVENTS
from outbox_mail.mail.outbox import MAIL
from outbox_mail.operations.formatting import format_command
from outbox_mail.operations.holds.listing import Hold, find_active_pause
from outbox_mail.operations.holds.pause_resume import extend_pause, pause
from outbox_mail.operations.holds.scope import HoldScope
from outbox_mail.operations.messages.actions import validate_actor
from outbox_mail.outbox import audit_log
from outbox_mail.outbox.status import Status

SKIPPED_NUMBERS: Final = 1_000_000
_RESTORED: Final = "restored"
"""The action in the audit log, and the reason of the pauses."""


@dataclass(frozen=True, slots=True)
class RestoreReport:
    """The changes that ``prepare_restored_database()`` has made, and the commands that end its pauses."""

    kept_pauses: Mapping[str, Hold]
    """The backup's own pauses of a whole channel, by channel."""
    entities: int
    """The number of entities whose event numbers were skipped."""
    marked_events: int
    """The number of deliveries and unrouted events that this run has marked as possibly sent."""
    resume_commands: Sequence[str]
    """The commands that resume delivery, except for what the backup had paused."""


def prepare_restored_database(connection: Connection[Any], *, by: str) -> RestoreReport:
    """Pause both channels, mark the unsent events as possibly sent, and skip the event numbers that were used."""
    by = validate_actor(by)
    kept = _pause_delivery(connection, by)
    marked = _mark_unsent_events(connection)
    with connection.transaction():
        entities = _skip_event_numbers(connection)
        about = {"entities": entities, "marked_events": marked}
        audit_log.add_entry(connection, EVENTS, _RESTORED, by=by, reason="a backup was restored", about=about)
    return RestoreReport(kept, entities, marked, _list_resume_commands(kept))


def _pause_delivery(connection: Connection[Any], by: str) -> dict[str, Hold]:
    """Pause both channels until they are resumed, and return the pauses that the backup already had."""
    kept = {}
    with connection.transaction():
        for outbox in (MAIL, EVENTS):
            hold = find_active_pause(connection, outbox, HoldScope.ALL, "")
            if hold is None:
                hold = pause(
                    connection, HoldScope.ALL, by=by, reason=_RESTORED, covers_both_channels=True, outbox=outbox
                )
            # A pause must not end before the operator has finished.
            extend_pause(connection, outbox, hold, by=by, until=None)
            if hold.reason != _RESTORED:
                kept[outbox.name] = replace(hold, until=None)
    return kept


def _mark_unsent_events(connection: Connection[Any]) -> int:
    """Make API functions get ``may_be_duplicate`` for the backup's unsent events, and return how many changed."""
    # Unrouted events come first, so that a running relay cannot route one past both statements.
    unrouted = connection.execute(
        "UPDATE outbox_events SET may_be_duplicate = true WHERE routed_at IS NULL AND may_be_duplicate IS NULL"
    )
    # A claim that is not known to be unsent counts as a call. A SENDING delivery has one already.
    routed = connection.execute(
        f"""UPDATE {EVENTS.table} SET claims = claims + 1
            WHERE status IN ('{Status.PENDING}', '{Status.FAILED}') AND claims <= coalesce(unsent_claims, 0)"""
    )
    return unrouted.rowcount + routed.rowcount


def _skip_event_numbers(connection: Connection[Any]) -> int:
    # Locking the rows one by one could deadlock with an application that is already running.
    connection.execute("LOCK TABLE outbox_event_entities IN EXCLUSIVE MODE")
    return connection.execute("UPDATE outbox_event_entities SET last_seq = last_seq + %s", [SKIPPED_NUMBERS]).rowcount


def _list_resume_commands(kept: Collection[str]) -> list[str]:
    resume = "resume all --kind pause"
    if MAIL.name in kept:
        return [] if EVENTS.name in kept else [format_command(EVENTS, resume)]
    # This leaves a pause that was made for events only.
    return [format_command(MAIL, resume)]
