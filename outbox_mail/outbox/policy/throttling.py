"""Decides whether throttling shows that a provider is being sent too much, or is caused by one message.

All functions are pure. A provider at its limit refuses good messages at random, some of them several times. It takes
little evidence to stop a message from lowering the limit, but much more to treat the message as bad.
"""

from dataclasses import replace
from typing import Final, NamedTuple

from outbox_mail.errors import Overload
from outbox_mail.outbox.policy.model import (
    IDLE_SECONDS,
    ClassifiedFailure,
    DeliveryAttempt,
    FailureAction,
    FailureDecision,
    FailureHistory,
    ProviderRecord,
)

_STRIKES_TO_SUSPECT: Final = 3
"""From this many strikes on, a message never lowers the limit."""
_MAX_STRIKES_BY_CHANCE: Final = 30
_MAX_BAD_MESSAGES: Final = 20
"""If more messages are refused in a row, the provider is the likelier cause."""
_SHORTEST_WAIT_SECONDS: Final = 0.25
_TURN_SECONDS: Final = 1.0
_STANDSTILL_SECONDS: Final = 1.0
"""A rate limit that accepts nothing for this long is unlikely to free a slot soon."""


class _Waits(NamedTuple):
    keep_place_seconds: float
    """The time for which a refused urgent message stays first in the queue. A delay would let others pass it."""
    longest_urgent_seconds: float
    longest_seconds: float


_STANDSTILL_WAITS: Final = _Waits(keep_place_seconds=1.0, longest_urgent_seconds=4.0, longest_seconds=30.0)
_BRIEF_WAITS: Final = _Waits(keep_place_seconds=3.0, longest_urgent_seconds=1.0, longest_seconds=4.0)


def count_refusal(attempt: DeliveryAttempt, record: ProviderRecord, now: float) -> ProviderRecord:
    """Return the record with the message added to the provider's run of refusals. An acceptance ends a run."""
    if record.throttled_at <= record.accepted_at:
        record = replace(record, throttled_at=now, throttled_messages=0, retries_booked_until={})
    if attempt.history and attempt.history.failed_at >= record.throttled_at:
        return record
    return replace(record, throttled_messages=record.throttled_messages + 1)


def is_provider_evidence(attempt: DeliveryAttempt, history: FailureHistory | None, record: ProviderRecord) -> bool:
    """Return whether the refusal says something about the provider's limit. ``history`` includes this refusal.

    A message's first refusal does. A repeated one does only if the provider has since accepted a message that it had
    refused in the same way, or is refusing many messages.
    """
    if history is None or attempt.history is None:
        return True
    if _is_suspect(history):
        return False
    has_others_recovered = record.recovered_at.get(history.signature, 0.0) > attempt.history.failed_at
    return has_others_recovered or record.throttled_messages > _MAX_BAD_MESSAGES


def is_refused_alone(history: FailureHistory | None, record: ProviderRecord) -> bool:
    """Return whether the message has long been refused while others succeed, and no such refusal proved temporary."""
    if history is None or not _is_suspect(history):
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


def decide_throttled_retry(
    failure: ClassifiedFailure,
    attempt: DeliveryAttempt,
    history: FailureHistory | None,
    record: ProviderRecord,
    now: float,
) -> tuple[FailureDecision, ProviderRecord]:
    """Return the decision for a throttled message, and the provider's updated record.

    The message keeps its due time, or backs off. If its refusal is no evidence, it gives its rate slot back, so
    that bad messages cannot use up a low rate.
    """
    is_evidence = is_provider_evidence(attempt, history, record)
    is_standstill = failure.overload is Overload.RATE and now - record.throttled_at >= _STANDSTILL_SECONDS
    waits = _STANDSTILL_WAITS if is_standstill else _BRIEF_WAITS
    stated_seconds = max(failure.pause_seconds, failure.retry_after_seconds)
    failing_seconds = now - record.throttled_at
    if history and not is_evidence:
        failing_seconds = max(failing_seconds, now - history.first_failed_at)

    if attempt.urgent:
        urgency, longest_seconds = "urgent", waits.longest_urgent_seconds
        keeps_place = failing_seconds < waits.keep_place_seconds and not _is_suspect(history)
    else:
        urgency, longest_seconds = "other", waits.longest_seconds
        keeps_place = is_evidence and record.throttled_messages == 1
    if keeps_place:
        return FailureDecision(FailureAction.THROTTLE, stated_seconds, fail_over=True), record

    refunds_rate = not is_evidence and not failure.pause_seconds
    backoff_seconds = failing_seconds if refunds_rate else failing_seconds / 2
    seconds = max(stated_seconds, min(max(backoff_seconds, _SHORTEST_WAIT_SECONDS), longest_seconds))
    if not refunds_rate:
        return FailureDecision(FailureAction.THROTTLE, seconds, fail_over=True), record
    # The rate does not space out refunded messages, so they back off faster and take turns.
    turn_at = max(now, record.retries_booked_until.get(urgency, 0.0))
    record = replace(record, retries_booked_until={**record.retries_booked_until, urgency: turn_at + _TURN_SECONDS})
    seconds += turn_at - now
    return FailureDecision(FailureAction.THROTTLE, seconds, fail_over=True, refunds_rate=True), record


def _is_suspect(history: FailureHistory | None) -> bool:
    return history is not None and history.strikes >= _STRIKES_TO_SUSPECT
