"""Finds the pauses that providers requested, and which of them the service had to honour."""

from functools import cache
from typing import NamedTuple

_SLOWDOWN_SECONDS = 1
"""The pause that is equivalent to the slowdown after an overload that states none."""


class Pause(NamedTuple):
    provider: str
    at: float
    seconds: float


def list_binding_pauses(run):
    """Return the pauses that the service must honour."""
    calls = _exclude_suspects(run, [call for call in run.calls if call.reply and call.reply.pause_seconds])
    return [Pause(call.provider, call.ended_at, call.reply.pause_seconds) for call in calls]


def list_permitted_pauses(run):
    """Return the pauses that may delay other messages. A ``Limit`` excuses only those that the provider states."""
    pauses = set(list_binding_pauses(run))
    for call in run.calls:
        if call.caused_by_provider and call.reply.pause_seconds:
            pauses.add(Pause(call.provider, call.ended_at, call.reply.pause_seconds))
        elif call.reset_seconds:
            pauses.add(Pause(call.provider, call.ended_at, call.reset_seconds))
    overloads = [call for call in run.calls if call.reply and call.reply.is_overload and not call.is_over_limit]
    for call in _exclude_suspects(run, overloads):
        if not call.reply.pause_seconds:
            pauses.add(Pause(call.provider, call.ended_at, _SLOWDOWN_SECONDS))
    return sorted(pauses)


def _exclude_suspects(run, refusals):
    """Yield the refusals that the service saw, except for messages that had failed before while others succeeded."""

    @cache
    def find_first_failure(provider, message, since):
        calls = (each for each in run.calls if each.provider == provider and each.message == message)
        return min(each.ended_at for each in calls if each.reply and each.ended_at >= since)

    accepted = [each for each in run.calls if each.is_confirmed]
    for call in refusals:
        if call.killed:
            continue
        requeued_at = run.requeues.get(call.message, 0)
        failed_at = find_first_failure(call.provider, call.message, requeued_at if requeued_at < call.ended_at else 0)
        if not any(c.provider == call.provider and failed_at < c.ended_at < call.ended_at for c in accepted):
            yield call
