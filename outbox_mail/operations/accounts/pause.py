"""Pause and resume an account in both channels. Both calls can be repeated."""

from contextlib import suppress
from typing import Any

from psycopg import Connection

from outbox_mail.errors import NotFoundError, RefusedError
from outbox_mail.events.outbox import EVENTS
from outbox_mail.mail.outbox import MAIL
from outbox_mail.operations.holds.pause_resume import lift_hold, pause
from outbox_mail.operations.holds.scope import HoldScope
from outbox_mail.outbox.holds.kinds import IS_PAUSE, HoldKind


def pause_both_channels(connection: Connection[Any], account: str, *, by: str, reason: str) -> None:
    """Pause the account's emails and events in one transaction, until they are resumed."""
    with connection.transaction():
        for outbox in (MAIL, EVENTS):
            # An operator's pause with an end time would otherwise take this one's place, and then expire.
            connection.execute(
                f"""UPDATE {outbox.holds} h SET until = now()
                    WHERE h.scope = %s AND h.value = %s AND {IS_PAUSE} AND h.until > now()""",
                [HoldScope.ACCOUNT.value, account],
            )
            with suppress(RefusedError):
                pause(connection, HoldScope.ACCOUNT, account, by=by, reason=reason, outbox=outbox)


def resume_both_channels(connection: Connection[Any], account: str, *, by: str, reason: str) -> None:
    """End the account's pauses. Its circuit breakers and maintenance windows stay."""
    for outbox in (MAIL, EVENTS):
        with suppress(NotFoundError):
            lift_hold(connection, HoldScope.ACCOUNT, account, by=by, reason=reason, kind=HoldKind.PAUSE, outbox=outbox)
