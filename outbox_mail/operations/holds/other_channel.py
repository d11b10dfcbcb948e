"""Describe the channel that a pause of ``all`` or an account leaves alone. Email and events are paused separately."""

from typing import Any, Final, NamedTuple

from psycopg import Connection

from outbox_mail.events.outbox import EVENTS
from outbox_mail.mail.outbox import MAIL
from outbox_mail.operations.formatting import format_command
from outbox_mail.operations.holds.scope import HoldScope
from outbox_mail.outbox.holds.conditions import build_hold_is_active_sql
from outbox_mail.outbox.holds.kinds import STOPS_MESSAGES
from outbox_mail.outbox.records import Outbox

CHANNEL_WIDE_SCOPES: Final = (HoldScope.ALL, HoldScope.ACCOUNT)
"""The scopes that an operator may expect to cover both channels."""


class OtherChannel(NamedTuple):
    """The events channel as seen from email, or the reverse."""

    outbox: Outbox
    is_paused: bool
    """Whether an active hold has the scope ``all`` or, if ``account`` is set, applies to that account."""
    account: str = ""

    @property
    def _subject(self) -> str:
        return f"The account's {self.outbox.noun} delivery" if self.account else f"All {self.outbox.noun} delivery"

    @property
    def after_pause(self) -> str:
        """The sentence, without a full stop, that follows a statement that the first channel is paused."""
        if self.is_paused:
            return f"{self._subject} is paused too"
        return f"This does not pause {self.outbox.plural_noun}"

    @property
    def after_resume(self) -> str:
        """The sentence, without a full stop, that follows an attempt to resume the first channel. It may be empty."""
        return f"{self._subject} is still paused" if self.is_paused else ""

    @property
    def command_hint(self) -> str:
        """The sentence, without a full stop, that gives the command to resume this channel or to pause it."""
        target = f"account {self.account}" if self.account else "all"
        if self.is_paused:
            return f"To resume {self.outbox.plural_noun}: {format_command(self.outbox, 'resume')} {target}"
        return f'To pause {self.outbox.plural_noun}: {format_command(self.outbox, "pause")} {target} --reason "…"'


def read_other_channel(connection: Connection[Any], outbox: Outbox, account: str = "") -> OtherChannel:
    """Return the state of the channel that holds on ``outbox`` do not affect."""
    other = EVENTS if outbox is MAIL else MAIL
    [(is_paused,)] = connection.execute(
        f"""SELECT EXISTS (SELECT FROM {other.holds} h
            WHERE h.scope = %s AND h.value = %s AND {STOPS_MESSAGES} AND {build_hold_is_active_sql("h")})""",
        [HoldScope.ACCOUNT.value if account else HoldScope.ALL.value, account],
    ).fetchall()
    return OtherChannel(other, is_paused, account)
