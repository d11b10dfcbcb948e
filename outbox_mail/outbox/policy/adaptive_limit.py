"""Learns the rate or the concurrency that a provider allows, by multiplicative increase and decrease.

A limit starts at what the provider has just accepted. A refusal lowers it, at most once in each round. While it holds
messages back, it grows in each round by a fraction that itself keeps growing. All functions are pure.
"""

import math
from typing import Final, NamedTuple

from outbox_mail.errors import Overload

FORGET_SECONDS: Final = 30.0
LONGEST_PAUSE_SECONDS: Final = 60.0
"""The longest pause that a limit is kept through."""
_LOWEST: Final = {Overload.RATE: 0.4, Overload.CONCURRENCY: 1.0}
"""At a lower rate, good messages would wait too long behind a few that are always refused."""
_EARLY_SECONDS: Final = 12.0
"""The time for which a rate stays at 1 although nothing is accepted. A few bad messages or a brief fault end sooner."""
_HIGHEST: Final = 100_000.0
_ROUND_SECONDS: Final = 1.0
"""The time that a change needs to take effect, because most providers count requests by the second."""
_STRAY_SECONDS: Final = 2.0
"""The lifetime of a rate after a single refusal. It reflects that moment's traffic, which may have been light."""
_DECREASE: Final = 0.85
_SLOWEST_GROWTH: Final = 0.01
_FIRST_GROWTH: Final = 0.1
"""The growth of a new limit, which is only a rough guess."""
_FASTEST_GROWTH: Final = 1.0
_ACCELERATION: Final = 1.2


class LearnedLimit(NamedTuple):
    """The limits that a provider currently sets for all workers together. None means that none has been found."""

    rate_per_second: float | None = None
    concurrency: int | None = None


class Feedback(NamedTuple):
    """The observations of one process since its last report."""

    has_accepted: bool = False
    refused: int = 0
    accepted_without_limit: float = 0.0
    """The rate or concurrency that the provider accepted from the process before it knew of a limit."""
    was_held_back: bool = False
    refused_send_at: float = -math.inf
    """The start of the latest send that was refused although it kept to the limit."""
    pause_seconds: float = 0.0
    has_filled_window: bool = False
    """Whether the provider accepted a send, but reported that its current window has no room for another."""


class Estimate(NamedTuple):
    """The state of one learned limit, which all workers share."""

    value: float
    growth: float
    """The fraction by which the next increase raises the value."""
    lowered_at: float
    """The time of the latest decrease, or the end of the pause that came with it."""
    raised_at: float
    needed_at: float
    """When the limit last held a message back, or the provider last refused one."""
    created_at: float
    refused: int = 0
    has_accepted: bool = False
    """Whether the provider has accepted a send since the latest decrease."""
    accepted_without_limit: float = 0.0
    """The sum of what the processes have reported since the latest decrease."""

    def shift(self, seconds: float) -> Estimate:
        """Return the estimate for a clock that is ``seconds`` ahead."""
        return self._replace(
            lowered_at=self.lowered_at + seconds,
            raised_at=self.raised_at + seconds,
            needed_at=self.needed_at + seconds,
            created_at=self.created_at + seconds,
        )

    def is_expired(self, now: float) -> bool:
        """Return whether the limit has been unnecessary for long enough to be forgotten."""
        return now - self.needed_at > FORGET_SECONDS or self.value > _HIGHEST

    def is_exhausted(self, started_at: float) -> bool:
        """Return whether a send began after a whole round without acceptances, although the limit is down to 1."""
        return round(self.value) <= 1 and not self.has_accepted and started_at - self.lowered_at >= _ROUND_SECONDS

    def is_plausible(self, kind: Overload, now: float) -> bool:
        """Return whether these functions could have produced the estimate."""
        latest = now + LONGEST_PAUSE_SECONDS + _ROUND_SECONDS
        return (
            _LOWEST[kind] <= self.value < math.inf
            and _SLOWEST_GROWTH <= self.growth <= _FASTEST_GROWTH
            and 0 <= self.accepted_without_limit < math.inf
            and all(at <= latest for at in (self.lowered_at, self.raised_at, self.needed_at))
        )


def apply_feedback(kind: Overload, estimate: Estimate | None, feedback: Feedback, now: float) -> Estimate | None:
    """Return the estimate after a process's report, or None if the provider needs no limit."""
    resume_at = now + min(feedback.pause_seconds, LONGEST_PAUSE_SECONDS)
    if estimate is None or estimate.is_expired(now):
        if not feedback.refused:
            return None
        estimate = Estimate(1.0, _FASTEST_GROWTH, resume_at, resume_at, resume_at, created_at=now)
    estimate = _add_observations(estimate, feedback, resume_at)

    if kind is Overload.RATE and estimate.refused == 1 and now - estimate.lowered_at >= _STRAY_SECONDS:
        return None
    # A provider that states a pause has forgotten the earlier requests when it ends.
    round_seconds = 0.0 if feedback.pause_seconds else _ROUND_SECONDS
    if feedback.refused_send_at >= estimate.lowered_at + round_seconds:
        return _lower(kind, estimate, resume_at)
    if feedback.refused:
        return estimate._replace(raised_at=max(estimate.raised_at, resume_at))
    is_needed = estimate.needed_at > estimate.raised_at
    if feedback.has_accepted and is_needed and now - estimate.raised_at >= _ROUND_SECONDS:
        return _raise(estimate, now)
    return estimate


def _add_observations(estimate: Estimate, feedback: Feedback, resume_at: float) -> Estimate:
    estimate = estimate._replace(
        refused=estimate.refused + feedback.refused,
        has_accepted=estimate.has_accepted or feedback.has_accepted,
        accepted_without_limit=estimate.accepted_without_limit + feedback.accepted_without_limit,
    )
    if estimate.accepted_without_limit >= estimate.value:
        estimate = estimate._replace(value=estimate.accepted_without_limit, growth=_FIRST_GROWTH)
    if feedback.has_filled_window:
        # The limit is near, so there is no reason to grow faster and run into the provider's pause.
        estimate = estimate._replace(growth=_SLOWEST_GROWTH)
    if feedback.was_held_back or feedback.refused:
        estimate = estimate._replace(needed_at=max(estimate.needed_at, resume_at))
    return estimate


def _lower(kind: Overload, estimate: Estimate, resume_at: float) -> Estimate:
    if estimate.has_accepted:
        value, growth = estimate.value * _DECREASE, _SLOWEST_GROWTH
    else:
        value, growth = estimate.value / 2, _FASTEST_GROWTH
        if resume_at - estimate.created_at < _EARLY_SECONDS:
            value = max(value, min(estimate.value, 1.0))
    if value <= _LOWEST[Overload.RATE]:
        # The provider may count by the minute. Doubling would use up the next one, and block urgent email.
        growth = _SLOWEST_GROWTH
    value = max(value, _LOWEST[kind])
    return Estimate(value, growth, resume_at, resume_at, resume_at, estimate.created_at, estimate.refused)


def _raise(estimate: Estimate, now: float) -> Estimate:
    return estimate._replace(
        value=estimate.value * (1 + estimate.growth),
        growth=min(estimate.growth * _ACCELERATION, _FASTEST_GROWTH),
        raised_at=now,
    )
