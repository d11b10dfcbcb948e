"""Pause and resume a target in every channel that it covers. Each channel stores its own hold.

The scopes ``all`` and ``account`` cover email and events, unless the caller has asked for events only. Events can also
have pauses and windows of their own, which only a command for events shortens or ends.
"""

import shlex
from collections.abc import Callable, Collection, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any, Final, NamedTuple

from psycopg import Connection

from outbox_mail.errors import NotFoundError, RefusedError
from outbox_mail.events.outbox import EVENTS
from outbox_mail.mail.outbox import MAIL
from outbox_mail.operations.filters import Moment
from outbox_mail.operations.formatting import format_command
from outbox_mail.operations.holds.attribute_values import list_recent_attribute_values
from outbox_mail.operations.holds.listing import (
    Hold,
    describe_hold_target,
    find_active_pause,
    is_for_events_only,
    list_holds,
)
from outbox_mail.operations.holds.pause_resume import (
    ResumeResult,
    change_hold,
    expire_pause,
    extend_pause,
    lift_hold,
    pause,
)
from outbox_mail.operations.holds.scope import HoldScope
from outbox_mail.outbox.holds.kinds import HoldKind
from outbox_mail.outbox.records import Outbox

_SHARED_SCOPES: Final = (HoldScope.ALL, HoldScope.ACCOUNT)


class Target(NamedTuple):
    """The messages that a command names. ``outbox`` is ``EVENTS`` if it is about events only."""

    scope: str
    value: str
    outbox: Outbox

    @property
    def covers_both_channels(self) -> bool:
        """Whether the target is both email and events."""
        return self.outbox is MAIL and self.scope in _SHARED_SCOPES

    @property
    def channels(self) -> Sequence[Outbox]:
        """The channels that the target covers."""
        return (MAIL, EVENTS) if self.covers_both_channels else (self.outbox,)

    def leaves_alone(self, hold: Hold, outbox: Outbox) -> bool:
        """Return whether the hold is the events' own, and the target is both channels."""
        return self.covers_both_channels and is_for_events_only(hold, outbox)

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

    A channel that is already paused keeps its pause, at least as long as the new one lasts, and is left out of the
    result. Raises ``RefusedError`` if that leaves none, or if a channel cannot take a maintenance window.
    """
    scope, value, _ = target
    is_immediate = starts is None and repeat is None
    holds, refusals = {}, []
    with connection.transaction():
        for outbox in target.channels:
            ends = until
            earlier = find_active_pause(connection, outbox, scope, value) if is_immediate else None
            if earlier and _gives_way(target, earlier):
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
                    covers_both_channels=target.covers_both_channels,
                    outbox=outbox,
                )
            except RefusedError as refusal:
                refusals.append(refusal)
        if refusals and not (holds and is_immediate):
            raise refusals[0]
        _extend_kept_pause(connection, target, holds, by)
    return holds


def _extend_kept_pause(connection: Connection[Any], target: Target, holds: Mapping[Outbox, Hold], by: str) -> None:
    """Make the pause of the channel that is missing from ``holds`` last at least as long as the other's."""
    hold = next(iter(holds.values()))
    if hold.kind != HoldKind.PAUSE:
        return
    for outbox in target.channels:
        if outbox not in holds and (kept := find_active_pause(connection, outbox, target.scope, target.value)):
            extend_pause(connection, outbox, kept, by=by, until=hold.until)


def _gives_way(target: Target, earlier: Hold) -> bool:
    """Return whether a new pause replaces an active one, instead of being refused.

    A full pause replaces a partial one, and a pause of events takes them over from a pause of both channels.
    """
    return earlier.allow_high_priority or (target.outbox is EVENTS and earlier.covers_both_channels)


def _choose_later_end(earlier: datetime | None, requested: Moment | None) -> datetime | None:
    if earlier is None or requested is None:
        return None
    return max(earlier, datetime.now(UTC) + requested if isinstance(requested, timedelta) else requested)


def describe_kept_pause(target: Target, paused: Collection[Outbox]) -> str:
    """Return a sentence about the channel that ``pause_target()`` has left out, or an empty string."""
    return "".join(
        f" The {outbox.plural_noun} were already paused. That pause keeps its reason, and lasts at least as long."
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
    change = partial(change_hold, by=by, reason=reason, until=until, starts_at=starts_at)
    with connection.transaction():
        active = [] if starts_at else _list_active_holds(connection, target, [HoldKind.PAUSE, HoldKind.MAINTENANCE])
        holds = _apply_to_channels(connection, target, change, _list_held_channels(target, active) or target.channels)
        if until is not None:
            _extend_kept_pause(connection, target, holds, by)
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

    Scheduled windows are cancelled only if no channel is held. Raises ``NotFoundError`` if there is nothing to end, and
    ``RefusedError`` if the only hold is the events' own pause.
    """
    kinds = [kind] if kind else list(HoldKind)
    active = [] if starts_at else _list_active_holds(connection, target, kinds)
    held = _list_held_channels(target, active)
    events_stay_held = any(target.leaves_alone(hold, outbox) for outbox, hold in active)
    if events_stay_held and not held:
        name = shlex.quote(target.value) if target.value else ""
        command = format_command(EVENTS, f"resume {target.scope} {name}".rstrip())
        raise RefusedError(f"{target.describe([EVENTS])} has a pause of its own").with_advice(
            cli=f"To cancel a planned window, pass its start time with --from. To end that pause, use {command}",
            console="End that pause on the Pauses page",
        )
    lift = partial(lift_hold, by=by, reason=reason, starts_at=starts_at, kind=kind)
    results = _apply_to_channels(connection, target, lift, held or target.channels)
    if events_stay_held:
        results.setdefault(EVENTS, ResumeResult(freed=0, still_held=True))
    return results


def describe_resumes(target: Target, results: Mapping[Outbox, ResumeResult]) -> list[str]:
    """Return a sentence for each channel in the result of ``resume_target()``."""
    return [f"{target.describe([outbox])} {result.describe(outbox)}" for outbox, result in results.items()]


def _apply_to_channels[T](
    connection: Connection[Any], target: Target, operation: Callable[..., T], channels: Sequence[Outbox]
) -> dict[Outbox, T]:
    """Return the operation's result in each channel that has a hold. Raises ``NotFoundError`` if none has."""
    results, errors = {}, []
    for outbox in channels:
        try:
            results[outbox] = operation(
                connection, target.scope, target.value, covers_both_channels=target.covers_both_channels, outbox=outbox
            )
        except NotFoundError as error:
            errors.append(error)
    if not results:
        raise errors[0]
    return results


def _list_active_holds(
    connection: Connection[Any], target: Target, kinds: Collection[str]
) -> list[tuple[Outbox, Hold]]:
    """Return the active holds of these kinds on all messages, or on the account's, each with its channel."""
    if target.scope not in _SHARED_SCOPES:
        return []
    account = target.value if target.scope == HoldScope.ACCOUNT else None
    return [
        (outbox, hold)
        for outbox in target.channels
        for hold in list_holds(connection, outbox, account=account)
        if hold.active and hold.kind in kinds and (account is not None or hold.scope == HoldScope.ALL)
    ]


def _list_held_channels(target: Target, active: Collection[tuple[Outbox, Hold]]) -> list[Outbox]:
    """Return the channels that have an active hold which a command for the target may change."""
    held = [outbox for outbox, hold in active if not target.leaves_alone(hold, outbox)]
    return [outbox for outbox in target.channels if outbox in held]
