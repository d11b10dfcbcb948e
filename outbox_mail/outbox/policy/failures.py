"""Decides whether a failure was caused by the message or by the provider, and what happens next.

All functions are pure. ``docs/explanation/failure-policy.md`` states the rules, and ``tests/simulation`` checks that
each of them is needed.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final, TypeVar

from outbox_mail.errors import ErrorClass, FailureScope
from outbox_mail.outbox.policy.model import (
    ClassifiedFailure,
    DeliveryAttempt,
    FailureAction,
    FailureDecision,
    FailureHistory,
    OpenCircuit,
    PolicyUpdate,
    ProbeCandidate,
    ProbePolicy,
    ProviderRecord,
)

T = TypeVar("T")

LONG_PAUSE_SECONDS: Final = 5.0
"""The shortest requested pause that opens the circuit breaker. The rate limiter applies shorter pauses."""
IDLE_SECONDS: Final = 60.0
"""A provider is idle if it has accepted nothing for this long."""
STRIKES_TO_FAIL: Final = 2
UNSUPPORTED_CODES: Final = frozenset(
    {"not_supported", "smtputf8_not_supported", "8bitmime_not_supported", "too_many_recipients", "message_too_large"}
)
_BUSY_SECONDS: Final = 2.0
"""If a provider accepted a message this recently, a refused connection only shows that connections are limited."""
_MAX_GROWN_PAUSE_SECONDS: Final = 4.0
"""The limit to which a short pause grows. Urgent messages wait for it too, after the provider has recovered."""
_FIRST_WAIT_SECONDS: Final = 2.0
_ROUNDING_SECONDS: Final = 0.001
_MAX_REMEMBERED: Final = 100
_ALL_KINDS: Final = "*"


@dataclass(frozen=True, slots=True)
class FailurePolicy:
    """Decides whether to retry or fail a message, and when to slow down or stop a provider.

    ``threshold`` is the number of messages that must fail in a row to open a provider's circuit breaker.
    """

    probes: ProbePolicy
    threshold: int

    def evaluate_failure(
        self, failure: ClassifiedFailure, attempt: DeliveryAttempt, record: ProviderRecord, now: float
    ) -> tuple[FailureDecision, PolicyUpdate]:
        """Return the decision for a message that a provider did not accept, and the state changes to store."""
        record = _end_streak_after_success(record)
        history = None if failure.is_connection_failure else _weigh_evidence(failure, attempt, record, now)
        is_suspect = history is not None and history.strikes > 0
        pause_seconds = 0.0 if is_suspect else failure.pause_seconds
        is_short_pause = 0 < pause_seconds < LONG_PAUSE_SECONDS
        if is_short_pause and record.throttled_at <= record.accepted_at:
            record = replace(record, throttled_at=now)
        failing_seconds = now - record.throttled_at
        if is_short_pause:
            pause_seconds = max(pause_seconds, min(failing_seconds / 2, _MAX_GROWN_PAUSE_SECONDS))
        # Short pauses are how rate limits work, so they raise suspicion only if nothing gets through between them.
        is_rate_limit = is_short_pause and failing_seconds < IDLE_SECONDS

        circuit = self._schedule_next_probe(record.circuit, attempt, now)
        if not is_suspect and not is_rate_limit:
            record = self._extend_streak(failure, attempt, record)
            circuit = self._update_circuit(failure, attempt, circuit, record, now)
        # A message that differs from a run of bad ones must not queue behind them.
        has_long_streak = any(len(entries) >= self.threshold for entries in record.streak.values())
        differs = has_long_streak and not self._resembles_streak(attempt, record)
        parks = circuit is not None and not (circuit.is_slowed and differs)
        decision = _decide_action(failure, attempt, history, replace(record, circuit=circuit), now, parks=parks)
        if circuit and decision.action is FailureAction.FAIL and circuit.is_slowed:
            # Other waiting messages may have reached the age limit too.
            circuit = circuit._replace(probe_at=min(circuit.probe_at, now + _FIRST_WAIT_SECONDS))

        # Messages that were parked for an earlier cause must not wait for this one.
        release_parked = bool(circuit and circuit.is_slowed and not record.streak.keys() >= set(record.parked_kinds))
        if circuit:
            is_reported = circuit.is_reported or not circuit.is_slowed or _is_idle(record, now)
            record = replace(
                record,
                circuit=circuit._replace(is_reported=is_reported),
                opened_at=circuit.opened_at,
                parked_kinds=tuple(record.streak) if circuit.is_slowed else (_ALL_KINDS,),
            )
        return (
            decision._replace(pause_seconds=pause_seconds if pause_seconds < LONG_PAUSE_SECONDS else 0.0),
            PolicyUpdate(replace(record, failed_at=now), history, release_parked),
        )

    def try_admit_message(self, attempt: DeliveryAttempt, record: ProviderRecord, now: float) -> ProviderRecord | None:
        """Decide whether the provider's circuit breaker lets a message through.

        Returns the provider's updated record if the message may be sent, or None if the message must wait.
        """
        record = _end_streak_after_success(record)
        circuit = record.circuit
        if circuit is None or circuit.probe_id == attempt.message_id:
            return record
        if circuit.early_probe_at is None:
            is_due = circuit.probe_id is None and now >= circuit.probe_at
            return replace(record, circuit=circuit._replace(probe_id=attempt.message_id)) if is_due else None
        is_untried = attempt.history is None or attempt.history.failed_at < record.accepted_at
        if (attempt.urgent and is_untried) or not self._resembles_streak(attempt, record):
            return record
        if now < circuit.early_probe_at:
            return None
        seconds = min(max(1.0, (now - circuit.opened_at) / 30), self.probes.first_seconds)
        return replace(record, circuit=circuit._replace(early_probe_at=now + seconds))

    def _extend_streak(
        self, failure: ClassifiedFailure, attempt: DeliveryAttempt, record: ProviderRecord
    ) -> ProviderRecord:
        # One dead address rejects every message that is sent to it.
        entry = attempt.subject if failure.error_class is ErrorClass.PERMANENT else attempt.message_id
        entries = record.streak.get(attempt.kind, ())
        if entry not in entries:
            entries = (*entries, entry)[: self.threshold]
        traits = sorted(attempt.traits.intersection(record.shared_traits.get(attempt.kind, attempt.traits)))
        return replace(
            record,
            streak=_remember(record.streak, attempt.kind, entries),
            shared_traits=_remember(record.shared_traits, attempt.kind, traits),
        )

    def _resembles_streak(self, attempt: DeliveryAttempt, record: ProviderRecord) -> bool:
        has_failed_often = len(record.streak.get(attempt.kind, ())) >= self.threshold
        return has_failed_often and attempt.traits.issuperset(record.shared_traits.get(attempt.kind, ()))

    def _schedule_next_probe(
        self, circuit: OpenCircuit | None, attempt: DeliveryAttempt, now: float
    ) -> OpenCircuit | None:
        """Return the circuit after a failure. A failed probe ends a stop, unless its own failure renews the stop."""
        if circuit is None or circuit.probe_id != attempt.message_id:
            return circuit
        if circuit.probe_at > now:
            # The provider requested a pause while the probe was in flight.
            return circuit._replace(probe_id=None)
        seconds = min(2 * circuit.probe_seconds, self.probes.longest_seconds)
        return circuit._replace(
            probe_seconds=seconds, probe_at=now + seconds, probe_id=None, early_probe_at=circuit.early_probe_at or now
        )

    def _update_circuit(
        self,
        failure: ClassifiedFailure,
        attempt: DeliveryAttempt,
        circuit: OpenCircuit | None,
        record: ProviderRecord,
        now: float,
    ) -> OpenCircuit | None:
        is_paused = failure.pause_seconds >= LONG_PAUSE_SECONDS
        if circuit is None:
            blames_provider = (
                failure.is_connection_failure or failure.reach is FailureScope.ALL or failure.needs_operator
            )
            failed = len({entry for entries in record.streak.values() for entry in entries})
            if not (is_paused or failed >= self.threshold or (blames_provider and _is_idle(record, now))):
                return None
            seconds = self.probes.first_seconds
            circuit = OpenCircuit(now, seconds, now + seconds, early_probe_at=now)
        if is_paused:
            resume_at = max(now + failure.pause_seconds, 0.0 if circuit.is_slowed else circuit.probe_at)
            return circuit._replace(probe_at=resume_at, early_probe_at=None)
        if failure.is_connection_failure and now - record.accepted_at >= _BUSY_SECONDS:
            return circuit._replace(early_probe_at=None)
        is_risky_unknown = failure.error_class is ErrorClass.UNKNOWN and attempt.duplicates_matter
        if (is_risky_unknown or failure.is_partly_delivered) and circuit.is_slowed:
            # Every extra probe could be a duplicate.
            return circuit._replace(early_probe_at=now + circuit.probe_seconds)
        return circuit


def record_success(attempt: DeliveryAttempt, record: ProviderRecord, now: float) -> PolicyUpdate:
    """Return the state changes to store after a provider accepts a message."""
    if attempt.history:
        record = replace(record, recovered_at=_remember(record.recovered_at, attempt.history.signature, now))
    record = record_reply(attempt, record, now).record
    return PolicyUpdate(_end_streak_after_success(replace(record, accepted_at=now)))


def record_reply(attempt: DeliveryAttempt, record: ProviderRecord, now: float) -> PolicyUpdate:
    """Close the circuit breaker if this message is its probe, and the provider accepted or explicitly rejected it."""
    # A send that was already in flight does not end a stop.
    if record.circuit and record.circuit.probe_id == attempt.message_id and record.circuit.probe_at <= now:
        record = replace(record, circuit=None, streak={}, shared_traits={})
    return PolicyUpdate(record)


def is_message_specific(failure: ClassifiedFailure) -> bool:
    """Return whether a failure is explicitly about this message, so that it needs no further evidence."""
    return failure.reach is FailureScope.ONE and not failure.pause_seconds


def decide_message_specific_failure(failure: ClassifiedFailure, attempt: DeliveryAttempt) -> FailureDecision:
    """Choose the action for a message-specific failure, such as an unknown recipient or a template error."""
    backoff, is_unknown = attempt.backoff, failure.error_class is ErrorClass.UNKNOWN
    if failure.error_class is ErrorClass.PERMANENT:
        is_unsupported = failure.code in UNSUPPORTED_CODES
        return FailureDecision(FailureAction.SKIP if is_unsupported else FailureAction.FAIL, fail_over=is_unsupported)
    if failure.error_class is ErrorClass.OPERATOR:
        return FailureDecision(FailureAction.WAIT, backoff.operator_delay_seconds, fail_over=True)
    if failure.error_class is ErrorClass.UNAVAILABLE:
        seconds = failure.retry_after_seconds or backoff.get_delay_seconds(tries=attempt.claim)
        return FailureDecision(FailureAction.WAIT, seconds, fail_over=True)
    if attempt.number >= attempt.max_attempts or (is_unknown and attempt.at_most_once):
        return FailureDecision(FailureAction.FAIL, fail_over=not is_unknown)
    return _decide_to_retry(failure, attempt)


def select_final_decision_index(decisions: Sequence[FailureDecision]) -> int:
    """Choose which decision to apply after no provider has accepted a message, and return its index.

    ``decisions`` has one entry for each provider, in the order in which the providers were tried.
    """
    if not decisions[-1].fail_over:
        return len(decisions) - 1
    ranks = [(list(FailureAction).index(decision.action), decision.delay_seconds) for decision in decisions]
    return ranks.index(min(ranks))


def choose_probe_message(candidates: Sequence[ProbeCandidate], *, retest: bool = False) -> ProbeCandidate | None:
    """Return the best message for testing whether a provider has recovered, or None if there are no candidates.

    The newest untried message of the highest priority is preferred. If ``retest`` is true, the message whose last
    failure is oldest is preferred instead.
    """
    return min(
        candidates,
        key=lambda c: (retest and not c.failed_at, c.failed_at or 0.0, c.priority, -c.created_at),
        default=None,
    )


def choose_message_to_retry(candidates: Sequence[ProbeCandidate], now: float) -> ProbeCandidate | None:
    """Return the most urgent failed message whose own backoff has ended, for a slowed provider to try early."""
    due = [c for c in candidates if c.failed_at and now >= c.failed_at + _get_wait_seconds(c.failing_seconds)]
    return min(due, key=lambda c: (c.priority, c.failed_at), default=None)


def _get_wait_seconds(failing_seconds: float) -> float:
    return max(_FIRST_WAIT_SECONDS, failing_seconds / 2)


def _remember(values: Mapping[str, T], key: str, value: T) -> Mapping[str, T]:
    others = [item for item in values.items() if item[0] != key]
    return dict([*others[-_MAX_REMEMBERED:], (key, value)])


def _is_idle(record: ProviderRecord, now: float) -> bool:
    return now - record.accepted_at >= IDLE_SECONDS


def _end_streak_after_success(record: ProviderRecord) -> ProviderRecord:
    if record.accepted_at <= record.failed_at:
        return record
    circuit = None if record.circuit and record.circuit.is_slowed else record.circuit
    return replace(record, streak={}, shared_traits={}, circuit=circuit)


def _weigh_evidence(
    failure: ClassifiedFailure, attempt: DeliveryAttempt, record: ProviderRecord, now: float
) -> FailureHistory:
    """Return the message's history after this failure, with a strike if another message succeeded since its last."""
    earlier = attempt.history
    if earlier is None:
        return FailureHistory(failure.signature, now, now)
    strikes = earlier.strikes + (record.accepted_at > earlier.failed_at)
    if record.recovered_at.get(failure.signature, 0.0) > earlier.failed_at:
        # The provider has since accepted a message that it had rejected in the same way.
        strikes = 0
    elif record.opened_at > earlier.failed_at:
        # Other messages have been failing too, as they do when a quota lets only a few through.
        strikes = min(strikes, 1)
    return FailureHistory(failure.signature, now, earlier.first_failed_at, strikes)


def _decide_action(
    failure: ClassifiedFailure,
    attempt: DeliveryAttempt,
    history: FailureHistory | None,
    record: ProviderRecord,
    now: float,
    *,
    parks: bool,
) -> FailureDecision:
    circuit, is_unknown = record.circuit, failure.error_class is ErrorClass.UNKNOWN
    strikes = history.strikes if history else 0
    failing_seconds = now - history.first_failed_at if history else 0.0
    may_be_bad = history is not None and not failure.is_broker_outage
    may_use_attempt = may_be_bad and not failure.pause_seconds and not failure.needs_operator
    if (
        failing_seconds >= attempt.max_failing_seconds
        or (may_use_attempt and history and _is_proven_bad(failure, attempt, history))
        or (is_unknown and _may_not_be_repeated(attempt))
    ):
        return FailureDecision(FailureAction.FAIL, fail_over=not is_unknown)
    if is_unknown:
        return _decide_to_retry(failure, attempt)
    held_seconds = 0.0 if circuit is None or circuit.is_slowed else max(0.0, circuit.probe_at - now)
    if parks and failure.retry_after_seconds <= held_seconds + _ROUNDING_SECONDS:
        return FailureDecision(FailureAction.PARK, held_seconds, fail_over=True)
    if failure.pause_seconds and not strikes:
        return FailureDecision(FailureAction.THROTTLE, failure.pause_seconds, fail_over=True)
    # The retry schedule applies if the message is the likelier cause. Otherwise the message waits briefly.
    if failure.error_class is ErrorClass.TRANSIENT:
        follows_schedule = strikes > 0 or (circuit is None and now - record.opened_at >= IDLE_SECONDS)
    else:
        # A server that says it is busy may reject a message twice by chance.
        follows_schedule = strikes >= (STRIKES_TO_FAIL if failure.error_class is ErrorClass.UNAVAILABLE else 1)
    if may_use_attempt and follows_schedule and attempt.number < attempt.max_attempts:
        return _decide_to_retry(failure, attempt)
    backoff = attempt.backoff
    seconds = min(
        _get_wait_seconds(failing_seconds), circuit.probe_seconds if circuit else backoff.longest_delay_seconds
    )
    if failure.needs_operator:
        seconds = backoff.operator_delay_seconds
    elif follows_schedule:
        seconds = max(seconds, backoff.get_delay_seconds(tries=attempt.number))
    return FailureDecision(FailureAction.WAIT, max(seconds, failure.retry_after_seconds), fail_over=True)


def _is_proven_bad(failure: ClassifiedFailure, attempt: DeliveryAttempt, history: FailureHistory) -> bool:
    has_no_attempts_left = failure.error_class is ErrorClass.PERMANENT or attempt.number >= attempt.max_attempts
    return has_no_attempts_left and history.strikes >= min(STRIKES_TO_FAIL, max(1, attempt.max_attempts - 1))


def _may_not_be_repeated(attempt: DeliveryAttempt) -> bool:
    """Return whether another try after an unknown outcome would risk too many duplicates."""
    return attempt.at_most_once or (attempt.duplicates_matter and attempt.unknown_outcomes + 1 >= attempt.max_attempts)


def _decide_to_retry(failure: ClassifiedFailure, attempt: DeliveryAttempt) -> FailureDecision:
    is_unknown = failure.error_class is ErrorClass.UNKNOWN
    # Each retry after an unknown outcome may send a duplicate, so back off faster.
    tries = attempt.number + (is_unknown and attempt.number > 1)
    seconds = attempt.backoff.get_delay_seconds(failure.retry_after_seconds, tries=tries)
    return FailureDecision(FailureAction.RETRY, seconds, fail_over=not is_unknown)
