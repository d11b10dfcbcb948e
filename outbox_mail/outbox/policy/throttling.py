"""Decides whether throttling shows that a provider is being sent too much, or is caused by one message.

All functions are pure. A provider at its limit refuses good messages at random, some of them several times. It takes
little evidence to stop a message from lowering the limit, but much more to treat the message as bad.
"""

from __future__ import annotations

from typing import Final

from outbox_mail.errors import Overload
from outbox_mail.outbox.policy.model import (
    IDLE_SECONDS,
    ClassifiedFailure,
    DeliveryAttempt,
    FailureHistory,
    ProviderRecord,
)

_STRIKES_TO_SUSPECT: Final = 3
"""From this many strikes on, a message never lowers the limit, and its own delay grows."""
_MAX_STRIKES_BY_CHANCE: Final = 30
_KEEP_PLACE_SECONDS: Final = 3.0
"""The time for which a refused urgent message stays first in line. A delay would let others pass it."""
_FIRST_WAIT_SECONDS: Final = 0.25
_MAX_URGENT_WAIT_SECONDS: Final = 1.0
_MAX_WAIT_SECONDS: Final = 4.0
_STANDSTILL_SECONDS: Final = 1.0
"""If everything is refused for this long, the messages may be the cause, so they make way for untried ones."""
_FIRST_STANDSTILL_WAIT_SECONDS: Final = 2.0
_MAX_STANDSTILL_WAIT_SECONDS: Final = 30.0


def is_provider_evidence(attempt: DeliveryAttempt, history: FailureHistory | None, record: ProviderRecord) -> bool:
    """Return whether the refusal says something about the provider's limit.

    ``history`` includes this refusal, and ``record`` does not. A repeated refusal counts only if other messages are
    being refused too.
    """
    earlier = attempt.history
    if history is None or earlier is None:
        return True
    if history.strikes >= _STRIKES_TO_SUSPECT:
        return False
    if record.accepted_at > earlier.failed_at:
        return history.strikes == 0 or record.recovered_at.get(history.signature, 0.0) > earlier.failed_at
    return record.failed_at > earlier.failed_at


def is_refused_alone(history: FailureHistory | None, record: ProviderRecord) -> bool:
    """Return whether the message has long been refused while others succeed, and no such refusal proved temporary."""
    if history is None or history.strikes < _STRIKES_TO_SUSPECT:
        return False
    has_others_recovered = record.recovered_at.get(history.signature, 0.0) > history.first_failed_at
    return history.failed_at - history.first_failed_at >= IDLE_SECONDS and not has_others_recovered


def is_ordinary_throttling(history: FailureHistory | None, record: ProviderRecord, now: float) -> bool:
    """Return whether a working limit explains the refusal, so that neither the message nor the provider is failing."""
    if now - record.throttled_at >= IDLE_SECONDS:
        return False
    if history is not None and history.strikes > _MAX_STRIKES_BY_CHANCE:
        return False
    return not is_refused_alone(history, record)


def get_throttled_wait_seconds(
    failure: ClassifiedFailure,
    attempt: DeliveryAttempt,
    history: FailureHistory | None,
    throttled_seconds: float,
    *,
    is_evidence: bool,
) -> float:
    """Return the delay of a throttled message. ``throttled_seconds`` is how long everything has been refused."""
    stated_seconds = max(failure.pause_seconds, failure.retry_after_seconds)
    strikes = history.strikes if history else 0
    failing_seconds = throttled_seconds
    if history and not is_evidence:
        failing_seconds = history.failed_at - history.first_failed_at
    is_standstill = failure.overload is Overload.RATE and throttled_seconds >= _STANDSTILL_SECONDS
    if is_standstill and not attempt.urgent and not stated_seconds:
        return min(max(failing_seconds / 2, _FIRST_STANDSTILL_WAIT_SECONDS), _MAX_STANDSTILL_WAIT_SECONDS)
    if is_evidence and failure.overload is Overload.RATE and throttled_seconds < _KEEP_PLACE_SECONDS:
        # The lowered rate spaces out the retries.
        return stated_seconds
    if attempt.urgent and strikes < _STRIKES_TO_SUSPECT and failing_seconds < _KEEP_PLACE_SECONDS:
        return stated_seconds
    seconds = failing_seconds / 2
    if strikes >= _STRIKES_TO_SUSPECT:
        seconds = max(seconds, _FIRST_WAIT_SECONDS * 2 ** (strikes - _STRIKES_TO_SUSPECT))
    longest_seconds = _MAX_WAIT_SECONDS
    if attempt.urgent and not is_standstill:
        longest_seconds = _MAX_URGENT_WAIT_SECONDS
    return max(stated_seconds, min(seconds, longest_seconds))
