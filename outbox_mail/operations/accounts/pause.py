"""Pause and resume an account in both channels. Both calls can be repeated."""

from contextlib import suppress
from typing import Any

from psycopg import Connection

from outbox_mail.errors import NotFoundError, RefusedError
from outbox_mail.events.outbox import EVENTS
from outbox_mail.mail.outbox import MAIL
from outbox_mail.operations.holds.channels import Target, resume_target
from outbox_mail.operations.holds.listing import find_active_pause, is_for_events_only
from outbox_mail.operations.holds.pause_resume import expire_pause, extend_pause, pause
from outbox_mail.operations.holds.scope import HoldScope
from outbox_mail.outbox.holds.kinds import HoldKind


def pause_both_channels(
    connection: Connection[Any], account: str, *, by: str, reason: str, allow_high_priority: bool = False
) -> None:
    """Pause the account's emails and events in one transaction, until they are resumed.

    This never lets through what an earlier pause stops.
    """
    with connection.transaction():
        for outbox in (MAIL, EVENTS):
            allows = allow_high_priority
            if earlier := find_active_pause(connection, outbox, HoldScope.ACCOUNT, account):
                if is_for_events_only(earlier, outbox):
                    extend_pause(connection, outbox, earlier, by=by, until=None)
                    continue
                allows = allows and earlier.allow_high_priority
                # An operator's pause with an end time would otherwise take this one's place, and then expire.
                if earlier.until is not None or allows != earlier.allow_high_priority:
                    expire_pause(connection, outbox, earlier)
            with suppress(RefusedError):
                pause(
                    connection,
                    HoldScope.ACCOUNT,
                    account,
                    by=by,
                    reason=reason,
                    allow_high_priority=allows,
                    covers_both_channels=True,
                    outbox=outbox,
                )


def resume_both_channels(connection: Connection[Any], account: str, *, by: str, reason: str) -> None:
    """End the account's pauses. Its circuit breakers and maintenance windows stay."""
    # The first call leaves a pause that was made for events only.
    for outbox in (MAIL, EVENTS):
        with suppress(NotFoundError, RefusedError):
            target = Target(HoldScope.ACCOUNT, account, outbox)
            resume_target(connection, target, by=by, reason=reason, kind=HoldKind.PAUSE)
