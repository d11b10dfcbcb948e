"""Pause and resume a target in every channel that it covers. Each channel stores its own hold.

The scopes ``all`` and ``account`` cover email and events, unless the caller has asked for events only.
"""

from collections.abc import Collection, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from typing import Any, Final, NamedTuple

from psycopg import Connection

from outbox_mail.errors import NotFoundError, RefusedError
from outbox_mail.events.outbox import EVENTS
from outbox_mail.mail.outbox import MAIL
from outbox_mail.operations.filters import Moment
from outbox_mail.operations.holds.attribute_values import list_recent_attribute_values
from outbox_mail.operations.holds.listing import Hold, describe_hold_target, find_active_pause, list_holds
from outbox_mail.operations.holds.pause_resume import ResumeResult, change_hold, expire_pause, lift_hold, pause
from outbox_mail.operations.holds.scope import HoldScope
from outbox_mail.outbox import audit_log
from outbox_mail.outbox.holds.kinds import HoldKind
from outbox_mail.outbox.records import Outbox

_SHARED_SCOPES: Final = (HoldScope.ALL, HoldScope.ACCOUNT)
_FOLLOW_UP: Final = timedelta(minutes=10)
"""For this long after a resume of both channels, resuming events alone counts as the next line of the same script."""


class Target(NamedTuple):
    """The messages that a command names. ``outbox`` is ``EVENTS`` if it is about events only."""

    scope: str
    value: str
    outbox: Outbox

    @property
    def channels(self) -> Sequence[Outbox]:
        """The channels that the target covers."""
        return (MAIL, EVENTS) if self.outbox is MAIL and self.scope in _SHARED_SCOPES else (self.outbox,)

    @property
    def is_events_half(self) -> bool:
        """Whether the target is the events of a scope that can cover both channels."""
        return self.outbox is EVENTS and self.scope in _SHARED_SCOPES

    def describe(self, channels: Collection[Outbox]) -> str:
        """Return a singular phrase for the target's messages in the given channels."""
        if len(channels) == 1:
            return describe_hold_target(self.scope, self.value, next(iter(channels)))
        if self.scope == HoldScope.ALL:
            return "all email and event delivery"
        return describe_hold_target(self.scope, self.value)


def find_channel_of_name(connection: Connection[Any], target: Target) -> Outbox:
    """Return the channel in which to check the spelling of the target's name. An account may use only one of them."""
    if target.scope != HoldScope.ACCOUNT:
        return target.outbox
    known = {outbox: list_recent_attribute_values(connection, target.scope, outbox) for outbox in target.channels}
    return max(known, key=lambda outbox: (target.value in known[outbox], bool(known[outbox])))


def pause_target(
    connection: Connection[Any],
    target: Target,
    *,
    by: str,
    reason: str,
    until: Moment | None = None,
    starts: Moment | None = None,
    repeat: str | None = None,
) -> dict[Outbox, Hold]:
    """Apply ``pause()`` to the target's channels in one transaction, and return the new holds.

    A channel that is already paused keeps its pause, and is left out of the result. Raises ``RefusedError`` if that
    leaves none, or if a channel cannot take a maintenance window.
    """
    scope, value, _ = target
    is_immediate = starts is None and repeat is None
    holds, refusals = {}, []
    with connection.transaction():
        for outbox in target.channels:
            ends = until
            earlier = find_active_pause(connection, outbox, scope, value) if is_immediate else None
            if earlier and _gives_way(connection, target, earlier):
                ends = _choose_later_end(earlier.until, until)
                expire_pause(connection, outbox, earlier)
            try:
                holds[outbox] = pause(
                    connection,
                    scope,
                    value,
                    by=by,
                    reason=reason,
                    until=ends,
                    starts=starts,
                    repeat=repeat,
                    outbox=outbox,
                )
            except RefusedError as refusal:
                refusals.append(refusal)
        if refusals and not (holds and is_immediate):
            raise refusals[0]
    return holds


def _gives_way(connection: Connection[Any], target: Target, earlier: Hold) -> bool:
    """Return whether a new pause replaces an active one, instead of being refused."""
    if earlier.allow_high_priority:
        return True
    # A script may pause both channels, and then events.
    of_email = find_active_pause(connection, MAIL, target.scope, target.value) if target.is_events_half else None
    return of_email is not None and of_email.created_at == earlier.created_at


def _choose_later_end(earlier: datetime | None, requested: Moment | None) -> datetime | None:
    if earlier is None or requested is None:
        return None
    return max(earlier, datetime.now(UTC) + requested if isinstance(requested, timedelta) else requested)


def describe_kept_pause(target: Target, paused: Collection[Outbox]) -> str:
    """Return a sentence about the channel that ``pause_target()`` has left out, or an empty string."""
    return "".join(
        f" The {outbox.plural_noun} were already paused, and that pause keeps its own reason and end time."
        for outbox in target.channels
        if outbox not in paused
    )


def change_target(
    connection: Connection[Any],
    target: Target,
    *,
    by: str,
    reason: str | None,
    until: Moment | None,
    starts_at: datetime | None,
) -> dict[Outbox, Hold]:
    """Apply ``change_hold()`` to the target's channels in one transaction, and return the changed holds."""
    scope, value, _ = target
    holds, errors = {}, []
    with connection.transaction():
        held = [] if starts_at else _list_held_channels(connection, target, (HoldKind.PAUSE, HoldKind.MAINTENANCE))
        if len(held) > 1 and _has_separate_pauses(connection, target):
            held = [MAIL]
        for outbox in held or target.channels:
            try:
                holds[outbox] = change_hold(
                    connection, scope, value, by=by, reason=reason, until=until, starts_at=starts_at, outbox=outbox
                )
            except NotFoundError as error:
                errors.append(error)
    if not holds:
        raise errors[0]
    return holds


def resume_target(
    connection: Connection[Any],
    target: Target,
    *,
    by: str,
    reason: str | None,
    starts_at: datetime | None = None,
    kind: str | None = None,
) -> dict[Outbox, ResumeResult]:
    """Apply ``lift_hold()`` to the target's channels, and return the result of each that had a hold.

    Scheduled windows are cancelled only if no channel is held. A pause of events stays if its reason differs from that
    of the pause of email. Raises ``NotFoundError`` if there is nothing to end.
    """
    scope, value, _ = target
    held = [] if starts_at else _list_held_channels(connection, target, [kind] if kind else list(HoldKind))
    if target.is_events_half and not held and not starts_at and _follows_resume(connection, target):
        return {EVENTS: ResumeResult(freed=0)}
    results, errors = {}, []
    keeps_events = len(held) > 1 and kind in {None, HoldKind.PAUSE} and _has_separate_pauses(connection, target)
    for outbox in held or target.channels:
        if keeps_events and outbox is EVENTS:
            results[outbox] = ResumeResult(freed=0, still_held=True)
            continue
        try:
            results[outbox] = lift_hold(
                connection, scope, value, by=by, reason=reason, starts_at=starts_at, kind=kind, outbox=outbox
            )
        except NotFoundError as error:
            errors.append(error)
    if not results:
        raise errors[0]
    return results


def describe_resumes(target: Target, results: Mapping[Outbox, ResumeResult]) -> list[str]:
    """Return a sentence for each channel in the result of ``resume_target()``."""
    return [f"{target.describe([outbox])} {result.describe(outbox)}" for outbox, result in results.items()]


def _list_held_channels(connection: Connection[Any], target: Target, kinds: Collection[str]) -> list[Outbox]:
    """Return the channels in which all messages, or the account's, have an active hold of one of these kinds."""
    if target.scope not in _SHARED_SCOPES:
        return []
    account = target.value if target.scope == HoldScope.ACCOUNT else None
    return [
        outbox
        for outbox in target.channels
        if any(
            hold.active and hold.kind in kinds and (account is not None or hold.scope == HoldScope.ALL)
            for hold in list_holds(connection, outbox, account=account)
        )
    ]


def _has_separate_pauses(connection: Connection[Any], target: Target) -> bool:
    """Return whether email and events are both paused, for different reasons."""
    pauses = (find_active_pause(connection, outbox, target.scope, target.value) for outbox in target.channels)
    return len({hold.reason for hold in pauses if hold}) > 1


def _follows_resume(connection: Connection[Any], target: Target) -> bool:
    """Return whether the target has just been resumed in both channels."""
    [(channels,)] = connection.execute(
        """SELECT count(DISTINCT channel) FROM outbox_journal WHERE noted_at > now() - %s AND action = %s
            AND about ->> 'scope' = %s AND about ->> 'value' = %s""",
        [_FOLLOW_UP, audit_log.RESUME, str(target.scope), target.value],
    ).fetchall()
    return bool(channels > 1)
