"""Learns the rate or the concurrency that a provider allows. The functions are pure.

A refusal lowers the limit, at most once in each round. While sends succeed and the limit holds messages back, it grows
once a second by a fraction that itself keeps growing. So the limit stays just below a refused value for a while, and
then leaves it quickly if the provider allows more. A limit that no longer holds anything back is forgotten.
"""

from __future__ import annotations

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
_LARGEST_NUMBER: Final = 1e12
_ROUND_SECONDS: Final = 1.0
"""The time that a change needs to take effect, because most providers count requests by the second."""
_STRAY_SECONDS: Final = 2.0
"""The lifetime of a rate after a single refusal. It reflects that moment's traffic, which may have been light."""
_SPREAD_SECONDS: Final = 6.0
"""The time in which refusals may be caused by processes that do not know of the limit yet."""
_GENTLE_DECREASE: Final = 0.92
_STEEP_DECREASE: Final = 0.5
_CAUTIOUS_GROWTH: Final = 0.0004
"""The growth near a refused value. It takes about 12 s to undo a gentle decrease."""
_SEARCH_GROWTH: Final = 0.1
"""The growth while the provider's limit is known only roughly."""
_FASTEST_GROWTH: Final = 1.0
_ACCELERATION: Final = 1.5
_LARGE_INCREASE: Final = 0.2
_FAR_BELOW: Final = 0.65
_MANY_REFUSALS: Final = 4
_ACCEPTANCES_BEFORE_TRIAL: Final = 10
"""The fewest acceptances after which a refused number of connections is tried again."""


class LearnedLimit(NamedTuple):
    """The limits that a provider currently sets for all workers together. None means that none has been found."""

    rate_per_second: float | None = None
    concurrency: int | None = None


class Feedback(NamedTuple):
    """The observations of one process since its last report."""

    accepted: int = 0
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
    previous: float
    """The value before the latest increase."""
    growth: float
    """The fraction by which the next increase raises the value."""
    round_at: float
    """The time of the latest decrease, or the end of the pause that came with it."""
    raised_at: float
    needed_at: float
    """When the limit last held a message back, or the provider last refused one."""
    created_at: float
    total_accepted: float = 0.0
    accepted: int = 0
    """The acceptances since the latest decrease."""
    refused: int = 0
    first_guess: float | None = None
    """The sum of ``Feedback.accepted_without_limit``, or None once the value has been tested."""

    def shift(self, seconds: float) -> Estimate:
        """Return the estimate for a clock that is ``seconds`` ahead."""
        return self._replace(
            round_at=self.round_at + seconds,
            raised_at=self.raised_at + seconds,
            needed_at=self.needed_at + seconds,
            created_at=self.created_at + seconds,
        )

    def is_expired(self, now: float) -> bool:
        """Return whether the limit has been unnecessary for long enough to be forgotten."""
        return now - self.needed_at > FORGET_SECONDS or self.value > _HIGHEST

    def is_exhausted(self, started_at: float) -> bool:
        """Return whether a send began after a whole round without acceptances, although the limit is down to 1."""
        return int(self.value) <= 1 and not self.accepted and started_at - self.round_at >= _ROUND_SECONDS

    def is_plausible(self, kind: Overload, now: float) -> bool:
        """Return whether these functions could have produced the estimate."""
        if not all(abs(number) < _LARGEST_NUMBER for number in self if number is not None):
            return False
        return (
            min(self.value, self.previous) >= _LOWEST[kind]
            and _CAUTIOUS_GROWTH <= self.growth <= _FASTEST_GROWTH
            and min(self.accepted, self.refused) >= 0
            and max(self.round_at, self.raised_at, self.needed_at) <= now + LONGEST_PAUSE_SECONDS + _ROUND_SECONDS
        )


def apply_feedback(kind: Overload, estimate: Estimate | None, feedback: Feedback, now: float) -> Estimate | None:
    """Return the estimate after a process's report, or None if the provider needs no limit."""
    resume_at = now + min(feedback.pause_seconds, LONGEST_PAUSE_SECONDS)
    if estimate is None or estimate.is_expired(now):
        if not feedback.refused:
            return None
        estimate = Estimate(1.0, 1.0, _FASTEST_GROWTH, resume_at, resume_at, resume_at, created_at=now, first_guess=0.0)
    if kind is Overload.RATE and not feedback.refused and _was_stray_refusal(estimate, now):
        return None
    if feedback.accepted and not estimate.accepted and estimate.value <= _LOWEST[Overload.RATE]:
        estimate = _resume_at_average(estimate, now)
    estimate = estimate._replace(
        total_accepted=estimate.total_accepted + max(feedback.accepted, feedback.accepted_without_limit),
        accepted=estimate.accepted + feedback.accepted,
        refused=estimate.refused + feedback.refused,
    )
    if feedback.was_held_back or feedback.refused:
        estimate = estimate._replace(needed_at=max(estimate.needed_at, resume_at))
    estimate = _add_to_first_guess(kind, estimate, feedback.accepted_without_limit)
    if _is_new_refusal(estimate, feedback):
        return _lower(kind, estimate, now, resume_at)
    if feedback.refused:
        return estimate._replace(raised_at=max(estimate.raised_at, resume_at))
    if feedback.has_filled_window:
        # The limit is near, so there is no reason to grow faster and run into the provider's pause.
        estimate = estimate._replace(growth=max(estimate.growth / _ACCELERATION, _CAUTIOUS_GROWTH))
    is_needed = estimate.needed_at > estimate.raised_at
    if feedback.accepted and is_needed and now - estimate.raised_at >= _ROUND_SECONDS:
        return _raise(kind, estimate, now)
    return estimate


def _add_to_first_guess(kind: Overload, estimate: Estimate, accepted: float) -> Estimate:
    if estimate.first_guess is None or not accepted:
        return estimate
    guess = estimate.first_guess + accepted
    value = max(estimate.value, guess)
    growth = _SEARCH_GROWTH if kind is Overload.RATE else max(_SEARCH_GROWTH, 1 / value)
    return estimate._replace(value=value, previous=value, growth=growth, first_guess=guess)


def _was_stray_refusal(estimate: Estimate, now: float) -> bool:
    return estimate.first_guess is not None and estimate.refused == 1 and now - estimate.round_at >= _STRAY_SECONDS


def _is_new_refusal(estimate: Estimate, feedback: Feedback) -> bool:
    """Return whether a refusal shows that the latest decrease was not enough."""
    # A provider that states a pause has forgotten the earlier requests when it ends.
    settle_seconds = 0.0 if feedback.pause_seconds else _ROUND_SECONDS
    return feedback.refused_send_at >= estimate.round_at + settle_seconds


def _start_round(estimate: Estimate, value: float, growth: float, at: float) -> Estimate:
    return Estimate(value, value, growth, at, at, at, estimate.created_at, estimate.total_accepted)


def _resume_at_average(estimate: Estimate, now: float) -> Estimate:
    """Return the estimate for a provider that accepts sends again, as it does after a used-up minute."""
    average = _GENTLE_DECREASE * estimate.total_accepted / max(_ROUND_SECONDS, now - estimate.created_at)
    if average <= estimate.value:
        return estimate
    return _start_round(estimate, average, _CAUTIOUS_GROWTH, now)


def _raise(kind: Overload, estimate: Estimate, now: float) -> Estimate:
    # Early refusals often come from processes that do not know the limit yet, so trials are frequent at first.
    is_trial_due = estimate.accepted >= max(_ACCEPTANCES_BEFORE_TRIAL, estimate.total_accepted / 2)
    if kind is Overload.CONCURRENCY and is_trial_due:
        estimate = estimate._replace(growth=max(estimate.growth, 1 / estimate.value))
    return estimate._replace(
        value=estimate.value * (1 + estimate.growth),
        previous=estimate.value,
        growth=min(estimate.growth * _ACCELERATION, _FASTEST_GROWTH),
        raised_at=now,
    )


def _lower(kind: Overload, estimate: Estimate, now: float, resume_at: float) -> Estimate:
    if not estimate.accepted:
        value, growth = estimate.value * _STEEP_DECREASE, _FASTEST_GROWTH
        if now - estimate.created_at < _EARLY_SECONDS:
            value = max(value, min(estimate.value, 1.0))
    elif kind is Overload.RATE:
        value, growth = _lower_rate(estimate, now)
    else:
        value, growth = _lower_concurrency(estimate)
    return _start_round(estimate, max(value, _LOWEST[kind]), growth, resume_at)


def _lower_rate(estimate: Estimate, now: float) -> tuple[float, float]:
    """Return the new value and its growth."""
    value = _compute_decrease(estimate)
    increase = estimate.value / estimate.previous - 1
    if increase > _LARGE_INCREASE:
        # The provider's limit lies somewhere within the last increase, so search that range in smaller steps.
        return value, min(increase / 5, _SEARCH_GROWTH)
    achieved = estimate.accepted / max(_ROUND_SECONDS, now - estimate.round_at)
    if achieved < _FAR_BELOW * estimate.previous and estimate.first_guess is None:
        return max(achieved, estimate.value * _STEEP_DECREASE), _SEARCH_GROWTH
    if now - estimate.created_at < _SPREAD_SECONDS:
        return value, _SEARCH_GROWTH
    return value, _CAUTIOUS_GROWTH


def _lower_concurrency(estimate: Estimate) -> tuple[float, float]:
    """Return the new value and its growth. A refusal may come from a connection that another process is closing."""
    added = int(estimate.value) - int(estimate.previous)
    if not added:
        return _compute_decrease(estimate), _SEARCH_GROWTH
    if added == 1:
        return int(estimate.previous), _CAUTIOUS_GROWTH
    return int(estimate.previous), _SEARCH_GROWTH


def _compute_decrease(estimate: Estimate) -> float:
    """Return a slightly lower value, or a much lower one if many sends were refused since the latest decrease."""
    gentle = min(estimate.previous, estimate.value * _GENTLE_DECREASE)
    if estimate.first_guess is not None or estimate.refused < _MANY_REFUSALS:
        return gentle
    accepted_share = estimate.accepted / (estimate.accepted + estimate.refused)
    return min(gentle, estimate.value * max(accepted_share, _STEEP_DECREASE))
