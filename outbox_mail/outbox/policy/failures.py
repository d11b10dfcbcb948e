"""Decides whether a failure was caused by the message or by the provider, and what happens next.

All functions are pure. ``docs/explanation/failure-policy.md`` states the rules, and ``tests/system/simulation``
checks their outcomes.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from outbox_mail.errors import ErrorClass, FailureScope
from outbox_mail.outbox.policy.model import (
    IDLE_SECONDS,
    LONG_PAUSE_SECONDS,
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
from outbox_mail.outbox.policy.throttling import (
    count_refusal,
    decide_throttled_retry,
    is_ordinary_throttling,
    is_provider_evidence,
    is_refused_alone,
)

STRIKES_TO_FAIL: Final = 2
UNSUPPORTED_CODES: Final = frozenset(
    {"not_supported", "smtputf8_not_supported", "8bitmime_not_supported", "too_many_recipients", "message_too_large"}
)
_BUSY_SECONDS: Final = 2.0
"""If a provider accepted a message this recently, a refused connection only shows that connections are limited."""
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
        if failure.used_client:
            # A function that returned early, for example for a draft, says nothing about this failure.
            record = replace(record, accepted_at=record.confirmed_at)
        record = _end_streak_after_success(record)
        if failure.is_conflict:
            # The provider has answered, so a probe that meets a locked record ends an outage.
            record = record_reply(attempt, record, now).record

        # A message is suspect if it keeps failing while the provider accepts other messages.
        history = _weigh_evidence(failure, attempt, record, now)
        is_suspect = history is not None and history.strikes > 0

        # Throttling is how a limit works. It counts as a failure only if it lasts, for this message or for all.
        is_evidence = not is_suspect
        is_rate_limit = False
        if failure.is_throttling:
            record = count_refusal(attempt, record, now)
            is_evidence = is_provider_evidence(attempt, history, record)
            is_rate_limit = is_ordinary_throttling(history, record, now)

        # Any other failure counts against the provider, and may open its circuit breaker. A conflict does not,
        # because hundreds of locked records in a row are normal, and must not slow the others.
        circuit = self._schedule_next_probe(record.circuit, attempt, now)
        counts_against_provider = not is_suspect and not is_rate_limit and not failure.is_conflict
        if counts_against_provider:
            record = self._extend_streak(failure, attempt, record)
            circuit = self._update_circuit(failure, attempt, circuit, record, now)
        record = replace(
            record,
            circuit=circuit,
            failed_at=now,
            needs_confirmation=failure.used_client,
            is_pause_requested=_requests_long_pause(failure),
            settings_checksum=attempt.settings_checksum,
            has_own_url=attempt.has_own_url,
        )

        may_park = not failure.is_conflict and self._may_park(attempt, record)
        if is_rate_limit and not may_park and failure.error_class is not ErrorClass.UNKNOWN:
            decision, record = decide_throttled_retry(failure, attempt, history, record, now)
        else:
            decision = _decide_action(failure, attempt, history, record, now, may_park=may_park)
        if counts_against_provider:
            record = _remember_delay(failure, attempt, decision, record, now)
        if is_evidence:
            decision = decision._replace(overload=failure.overload)
        if failure.is_throttling and (is_evidence or not is_suspect):
            decision = decision._replace(pause_seconds=failure.pause_seconds)
        release_parked = _has_outdated_parked_kinds(record)
        record = _refresh_open_circuit(record, decision, now)
        return decision, PolicyUpdate(record, history, release_parked)

    def try_admit_message(self, attempt: DeliveryAttempt, record: ProviderRecord, now: float) -> ProviderRecord | None:
        """Decide whether the provider's circuit breaker lets a message through.

        Returns the provider's updated record if the message may be sent, or None if the message must wait.
        """
        record = self._restart_probes_for_new_settings(attempt, _end_streak_after_success(record), now)
        circuit = record.circuit
        if circuit is None or circuit.probe_id == attempt.message_id:
            return record
        if circuit.early_probe_at is None:
            # The provider is stopped, so the message may pass only as the next probe.
            if circuit.probe_id is None and now >= circuit.probe_at:
                return replace(record, circuit=circuit._replace(probe_id=attempt.message_id))
            return None
        # The provider is slowed, so messages that resemble the failed ones pass one at a time.
        is_untried = attempt.history is None or attempt.history.failed_at < record.accepted_at
        if (attempt.urgent and is_untried) or not self._resembles_streak(attempt, record):
            return record
        if now < circuit.early_probe_at:
            return None
        seconds = min(max(1.0, (now - circuit.opened_at) / 30), self.probes.first_seconds)
        return replace(record, circuit=circuit._replace(early_probe_at=now + seconds))

    def evaluate_unconfirmed_success(
        self, attempt: DeliveryAttempt, record: ProviderRecord, now: float
    ) -> PolicyUpdate:
        """Return the state changes to store after an API function has returned without a successful response."""
        if not record.needs_confirmation:
            accepted = record_success(attempt, record, now).record
            return PolicyUpdate(replace(accepted, confirmed_at=record.confirmed_at))
        circuit = record.circuit
        if circuit and circuit.is_slowed and not attempt.urgent and self._resembles_streak(attempt, record):
            # The message took a turn without testing the provider, so the next one need not wait.
            record = replace(record, circuit=circuit._replace(early_probe_at=now))
        return record_unconfirmed_reply(attempt, record, now)

    def _restart_probes_for_new_settings(
        self, attempt: DeliveryAttempt, record: ProviderRecord, now: float
    ) -> ProviderRecord:
        """Make the message the probe if its account's settings have changed since they were last tried."""
        if record.circuit is None or attempt.settings_checksum in {"", record.settings_checksum}:
            return record
        seconds = self.probes.first_seconds
        circuit = record.circuit._replace(probe_id=attempt.message_id, probe_at=now, probe_seconds=seconds)
        return replace(record, circuit=circuit, settings_checksum=attempt.settings_checksum)

    def _extend_streak(
        self, failure: ClassifiedFailure, attempt: DeliveryAttempt, record: ProviderRecord
    ) -> ProviderRecord:
        # One dead address rejects every message that is sent to it, and so does a full mailbox that reads like a quota.
        may_be_recipient = failure.error_class is ErrorClass.PERMANENT or failure.stops_provider
        entry = attempt.subject if may_be_recipient else attempt.message_id
        entries = record.streak.get(attempt.kind, ())
        if entry not in entries:
            entries = (*entries, entry)[: self.threshold]
        traits = sorted(attempt.traits.intersection(record.shared_traits.get(attempt.kind, attempt.traits)))
        accounts = record.failed_accounts
        if attempt.account not in accounts:
            accounts = (*accounts, attempt.account)[: self.threshold]
        return replace(
            record,
            streak=_remember(record.streak, attempt.kind, entries),
            shared_traits=_remember(record.shared_traits, attempt.kind, traits),
            failed_accounts=accounts,
        )

    def _resembles_streak(self, attempt: DeliveryAttempt, record: ProviderRecord) -> bool:
        # A few accounts may each have bad recipients or data, so their failures say nothing about the others.
        if attempt.account not in record.failed_accounts and len(record.failed_accounts) < self.threshold:
            return False
        has_failed_often = len(record.streak.get(attempt.kind, ())) >= self.threshold
        return has_failed_often and attempt.traits.issuperset(record.shared_traits.get(attempt.kind, ()))

    def _may_park(self, attempt: DeliveryAttempt, record: ProviderRecord) -> bool:
        """Return whether the message may wait for the circuit breaker instead of following its own backoff."""
        if record.circuit is None:
            return False
        if not record.circuit.is_slowed:
            return True
        # A message that differs from a run of bad ones must not queue behind them.
        has_long_streak = any(len(entries) >= self.threshold for entries in record.streak.values())
        return not has_long_streak or self._resembles_streak(attempt, record)

    def _should_open_circuit(self, failure: ClassifiedFailure, record: ProviderRecord, now: float) -> bool:
        if _requests_long_pause(failure) or _must_stop(failure, record):
            return True
        if _count_failed_messages(record) >= self.threshold:
            return True
        if failure.is_connection_failure and failure.needs_operator and _count_failed_messages(record) > 1:
            # Without a probe, nothing would notice the repair. A single rejection may be the server's mistake.
            return True
        blames_provider = failure.is_connection_failure or failure.reach is FailureScope.ALL or failure.needs_operator
        return blames_provider and _is_idle(record, now)

    def _schedule_next_probe(
        self, circuit: OpenCircuit | None, attempt: DeliveryAttempt, now: float
    ) -> OpenCircuit | None:
        """Return the circuit after a failure. A failed probe doubles the delay, up to ``longest_seconds``.

        It also ends a stop, unless its own failure renews the stop.
        """
        if circuit is None or circuit.probe_id != attempt.message_id:
            return circuit
        if circuit.probe_at > now:
            # The provider requested a pause while the probe was in flight.
            return circuit._replace(probe_id=None)
        seconds = min(2 * circuit.probe_seconds, self.probes.longest_seconds)
        if not circuit.early_probe_at:
            circuit = circuit._replace(early_probe_at=now)
        return circuit._replace(probe_seconds=seconds, probe_at=now + seconds, probe_id=None)

    def _update_circuit(
        self,
        failure: ClassifiedFailure,
        attempt: DeliveryAttempt,
        circuit: OpenCircuit | None,
        record: ProviderRecord,
        now: float,
    ) -> OpenCircuit | None:
        """Return the circuit after a failure that counts against the provider, or None if it stays closed.

        A circuit opens by slowing the provider. A long pause, a connection failure or a used-up quota stops it instead.
        """
        if circuit is None:
            if not self._should_open_circuit(failure, record, now):
                return None
            seconds = self.probes.first_seconds
            circuit = OpenCircuit(opened_at=now, probe_seconds=seconds, probe_at=now + seconds, early_probe_at=now)
        if _requests_long_pause(failure):
            resume_at = now + failure.pause_seconds
            if not circuit.is_slowed:
                resume_at = max(resume_at, circuit.probe_at)
            return circuit._replace(probe_at=resume_at, early_probe_at=None)
        is_unreachable = failure.is_connection_failure and now - record.accepted_at >= _BUSY_SECONDS
        if is_unreachable or _must_stop(failure, record):
            return circuit._replace(early_probe_at=None)
        is_risky_unknown = failure.error_class is ErrorClass.UNKNOWN and attempt.duplicates_matter
        is_futile = failure.needs_operator or failure.stops_provider
        if (is_risky_unknown or failure.is_partly_delivered or is_futile) and circuit.is_slowed:
            # Every extra probe could be a duplicate, or is futile and could get the sender blocked.
            return circuit._replace(early_probe_at=now + circuit.probe_seconds)
        return circuit


def record_success(attempt: DeliveryAttempt, record: ProviderRecord, now: float) -> PolicyUpdate:
    """Return the state changes to store after a provider accepts a message."""
    if attempt.history:
        record = replace(record, recovered_at=_remember(record.recovered_at, attempt.history.signature, now))
    record = record_reply(attempt, record, now).record
    return PolicyUpdate(_end_streak_after_success(replace(record, accepted_at=now, confirmed_at=now)))


def record_reply(attempt: DeliveryAttempt, record: ProviderRecord, now: float) -> PolicyUpdate:
    """Close the circuit breaker if this message is its probe, and the provider accepted or explicitly rejected it."""
    # A send that was already in flight does not end a stop.
    if record.circuit and record.circuit.probe_id == attempt.message_id and record.circuit.probe_at <= now:
        record = replace(record, circuit=None, streak={}, shared_traits={}, failed_accounts=(), delayed={})
    return PolicyUpdate(record)


def record_unconfirmed_reply(attempt: DeliveryAttempt, record: ProviderRecord, now: float) -> PolicyUpdate:
    """Apply ``record_reply()`` to an outcome that an API function may have reached without asking its API."""
    # A requested pause needs no evidence to end. Any other breaker stays due, so the relay chooses another probe.
    if record.needs_confirmation and not record.is_pause_requested:
        return PolicyUpdate(record)
    return record_reply(attempt, record, now)


def record_skipped_call(attempt: DeliveryAttempt, record: ProviderRecord, now: float) -> PolicyUpdate:
    """Return the state after a message has ended without a call. The next message tests the provider instead."""
    if record.is_pause_requested:
        return record_reply(attempt, record, now)  # A requested pause needs no evidence to end.
    if record.circuit and record.circuit.is_slowed:
        record = replace(record, circuit=record.circuit._replace(early_probe_at=now))
    return PolicyUpdate(record)


def is_message_specific(failure: ClassifiedFailure) -> bool:
    """Return whether a failure is explicitly about this message, so that it needs no further evidence."""
    return failure.reach is FailureScope.ONE and not failure.pause_seconds and failure.overload is None


def decide_message_specific_failure(failure: ClassifiedFailure, attempt: DeliveryAttempt) -> FailureDecision:
    """Choose the action for a message-specific failure, such as an unknown recipient or a template error."""
    backoff = attempt.backoff
    is_unknown = failure.error_class is ErrorClass.UNKNOWN
    if failure.error_class is ErrorClass.PERMANENT:
        if failure.code in UNSUPPORTED_CODES:
            return FailureDecision(FailureAction.SKIP, fail_over=True)
        return FailureDecision(FailureAction.FAIL)
    if failure.error_class is ErrorClass.OPERATOR:
        seconds = failure.retry_after_seconds or backoff.operator_delay_seconds
        return FailureDecision(FailureAction.WAIT, seconds, fail_over=True)
    if failure.error_class is ErrorClass.UNAVAILABLE:
        seconds = failure.retry_after_seconds
        if not seconds:
            seconds = backoff.get_delay_seconds(tries=attempt.claim)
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

    def rank(candidate: ProbeCandidate) -> tuple[bool, float, int, float]:
        comes_last = retest and not candidate.failed_at
        return comes_last, candidate.failed_at or 0.0, candidate.priority, -candidate.created_at

    return min(candidates, key=rank, default=None)


def choose_message_to_retry(candidates: Sequence[ProbeCandidate], now: float) -> ProbeCandidate | None:
    """Return the most urgent failed message whose own backoff has ended, for a slowed provider to try early.

    An error that only a person can fix waits for the regular probes.
    """
    due = [
        each
        for each in candidates
        if each.failed_at and not each.needs_person and now >= each.failed_at + _get_wait_seconds(each.failing_seconds)
    ]
    return min(due, key=lambda c: (c.priority, c.failed_at), default=None)


def _get_wait_seconds(failing_seconds: float) -> float:
    return max(_FIRST_WAIT_SECONDS, failing_seconds / 2)


def _remember[T](values: Mapping[str, T], key: str, value: T) -> Mapping[str, T]:
    others = [item for item in values.items() if item[0] != key]
    return dict([*others[-_MAX_REMEMBERED:], (key, value)])


def _is_idle(record: ProviderRecord, now: float) -> bool:
    return now - record.accepted_at >= IDLE_SECONDS


def _requests_long_pause(failure: ClassifiedFailure) -> bool:
    return failure.pause_seconds >= LONG_PAUSE_SECONDS


def _count_failed_messages(record: ProviderRecord) -> int:
    return len({entry for entries in record.streak.values() for entry in entries})


def _has_one_account_failed(record: ProviderRecord) -> bool:
    """Return whether all failures since the last success are one account's, so that they may be its own fault."""
    return len(record.failed_accounts) == 1 and record.failed_accounts[0] != ""


def _must_stop(failure: ClassifiedFailure, record: ProviderRecord) -> bool:
    # One recipient's full mailbox may read like a used-up quota, so a reply to a message needs a second recipient.
    is_confirmed = _count_failed_messages(record) > 1 and not _has_one_account_failed(record)
    return failure.stops_provider and (failure.is_connection_failure or is_confirmed)


def _end_streak_after_success(record: ProviderRecord) -> ProviderRecord:
    """Forget the failures before the provider's latest success. This also ends a slowdown, but not a stop."""
    if record.accepted_at <= record.failed_at:
        return record
    circuit = record.circuit
    if circuit and circuit.is_slowed:
        circuit = None
    delayed = record.delayed if circuit else {}
    return replace(record, streak={}, shared_traits={}, failed_accounts=(), circuit=circuit, delayed=delayed)


def _remember_delay(
    failure: ClassifiedFailure, attempt: DeliveryAttempt, decision: FailureDecision, record: ProviderRecord, now: float
) -> ProviderRecord:
    """Note a message that waits only because of the provider, so that it is due when the circuit breaker closes."""
    may_duplicate = (
        failure.error_class is ErrorClass.UNKNOWN or failure.may_still_be_running or failure.is_partly_delivered
    )
    was_asked_to_wait = failure.retry_after_seconds > 0 or failure.code == "recipients_deferred"
    if decision.action not in {FailureAction.RETRY, FailureAction.WAIT} or may_duplicate or was_asked_to_wait:
        return record
    return replace(record, delayed=_remember(record.delayed, attempt.message_id, (attempt.claim, now)))


def _has_outdated_parked_kinds(record: ProviderRecord) -> bool:
    """Return whether a slowed provider has messages that were parked for an earlier cause, and need not wait now."""
    if record.circuit is None or not record.circuit.is_slowed:
        return False
    return any(kind not in record.streak for kind in record.parked_kinds)


def _refresh_open_circuit(record: ProviderRecord, decision: FailureDecision, now: float) -> ProviderRecord:
    """Record which kinds of message an open circuit breaker holds back, and whether operators see it."""
    circuit = record.circuit
    if circuit is None:
        return record
    if circuit.is_slowed and decision.action is FailureAction.FAIL:
        # Other waiting messages may have reached the age limit too.
        circuit = circuit._replace(probe_at=min(circuit.probe_at, now + _FIRST_WAIT_SECONDS))
    if not circuit.is_slowed or (_is_idle(record, now) and not _has_one_account_failed(record)):
        circuit = circuit._replace(is_reported=True)
    parked_kinds = tuple(record.streak) if circuit.is_slowed else (_ALL_KINDS,)
    return replace(record, circuit=circuit, opened_at=circuit.opened_at, parked_kinds=parked_kinds)


def _weigh_evidence(
    failure: ClassifiedFailure, attempt: DeliveryAttempt, record: ProviderRecord, now: float
) -> FailureHistory | None:
    """Return the message's history after this failure, or None if the message cannot have caused the failure.

    The message gets a strike if the provider has accepted another message since this one last failed.
    """
    if failure.is_connection_failure:
        return None
    earlier = attempt.history
    if earlier is None:
        return FailureHistory(failure.signature, failed_at=now, first_failed_at=now)
    if earlier.is_throttling != failure.is_throttling:
        # A provider throttles good messages too, so earlier throttling does not count towards another error.
        return FailureHistory(failure.signature, failed_at=now, first_failed_at=earlier.first_failed_at)
    strikes = earlier.strikes
    if record.accepted_at > earlier.failed_at:
        strikes += 1
    if failure.is_throttling:
        # Other messages recover all the time at a provider's limit, which must not clear a bad message.
        return earlier._replace(signature=failure.signature, failed_at=now, strikes=strikes)
    if record.recovered_at.get(failure.signature, 0.0) > earlier.failed_at:
        # The provider has since accepted a message that it had rejected in the same way.
        strikes = 0
    elif record.opened_at > earlier.failed_at:
        # Other messages have been failing too, as they do when a quota lets only a few through.
        strikes = min(strikes, 1)
    return FailureHistory(failure.signature, failed_at=now, first_failed_at=earlier.first_failed_at, strikes=strikes)


def _decide_action(
    failure: ClassifiedFailure,
    attempt: DeliveryAttempt,
    history: FailureHistory | None,
    record: ProviderRecord,
    now: float,
    *,
    may_park: bool,
) -> FailureDecision:
    """Choose what happens to the message. The first rule that applies decides."""
    strikes = 0
    failing_seconds = 0.0
    if history is not None:
        strikes = history.strikes
        failing_seconds = now - history.first_failed_at
    is_unknown = failure.error_class is ErrorClass.UNKNOWN
    may_use_attempt = history is not None and failure.may_blame_message and not failure.pause_seconds
    if failure.is_locked:
        may_use_attempt = False
    if failure.overload is not None:
        may_use_attempt = may_use_attempt and is_refused_alone(history, record)
    is_too_old = failing_seconds >= attempt.max_failing_seconds
    is_bad = may_use_attempt and _is_proven_bad(failure, attempt, strikes)
    risks_duplicates = is_unknown and _may_not_be_repeated(attempt)

    if is_too_old or is_bad or risks_duplicates:
        return FailureDecision(FailureAction.FAIL, fail_over=not is_unknown)

    # The provider may have accepted the message, so every further try uses an attempt.
    if is_unknown:
        return _decide_to_retry(failure, attempt)

    # A person may keep a record locked for days. The delay grows, whatever the state of the circuit breaker.
    if failure.is_locked:
        backoff = attempt.backoff
        seconds = min(_get_wait_seconds(failing_seconds), backoff.longest_delay_seconds)
        return FailureDecision(FailureAction.WAIT, max(seconds, backoff.get_delay_seconds(failure.retry_after_seconds)))

    # The circuit breaker is open. The message waits for it, unless the provider requested a longer delay.
    held_seconds = _get_held_seconds(record.circuit, now)
    if may_park and failure.retry_after_seconds <= held_seconds + _ROUNDING_SECONDS:
        return FailureDecision(FailureAction.PARK, held_seconds, fail_over=True)

    # The message is the likelier cause, so it uses an attempt.
    follows_schedule = _is_message_likelier_cause(failure, strikes, record, now)
    if may_use_attempt and follows_schedule and attempt.number < attempt.max_attempts:
        return _decide_to_retry(failure, attempt)

    # In every other case, the message waits without using an attempt.
    return _decide_to_wait(failure, attempt, record.circuit, failing_seconds, follows_schedule=follows_schedule)


def _is_proven_bad(failure: ClassifiedFailure, attempt: DeliveryAttempt, strikes: int) -> bool:
    """Return whether the message has no attempts left, and has kept failing while other messages succeeded."""
    has_no_attempts_left = failure.error_class is ErrorClass.PERMANENT or attempt.number >= attempt.max_attempts
    # The first try cannot earn a strike, so a message with two attempts needs only one.
    strikes_needed = min(STRIKES_TO_FAIL, max(1, attempt.max_attempts - 1))
    return has_no_attempts_left and strikes >= strikes_needed


def _may_not_be_repeated(attempt: DeliveryAttempt) -> bool:
    """Return whether another try after an unknown outcome would risk too many duplicates."""
    return attempt.at_most_once or (attempt.duplicates_matter and attempt.unknown_outcomes + 1 >= attempt.max_attempts)


def _get_held_seconds(circuit: OpenCircuit | None, now: float) -> float:
    """Return the time until a stopped provider's next probe, or 0 if the provider is not stopped."""
    if circuit is None or circuit.is_slowed:
        return 0.0
    return max(0.0, circuit.probe_at - now)


def _is_message_likelier_cause(failure: ClassifiedFailure, strikes: int, record: ProviderRecord, now: float) -> bool:
    if failure.error_class is ErrorClass.UNAVAILABLE:
        # A server that says it is busy may reject a message twice by chance.
        return strikes >= STRIKES_TO_FAIL
    if strikes > 0:
        return True
    is_provider_healthy = record.circuit is None and now - record.opened_at >= IDLE_SECONDS
    return failure.error_class is ErrorClass.TRANSIENT and is_provider_healthy


def _decide_to_retry(failure: ClassifiedFailure, attempt: DeliveryAttempt) -> FailureDecision:
    is_unknown = failure.error_class is ErrorClass.UNKNOWN
    tries = attempt.number
    if is_unknown and attempt.number > 1:
        # Each retry after an unknown outcome may send a duplicate, so back off faster.
        tries += 1
    seconds = attempt.backoff.get_delay_seconds(failure.retry_after_seconds, tries=tries)
    return FailureDecision(FailureAction.RETRY, seconds, fail_over=not is_unknown)


def _decide_to_wait(
    failure: ClassifiedFailure,
    attempt: DeliveryAttempt,
    circuit: OpenCircuit | None,
    failing_seconds: float,
    *,
    follows_schedule: bool,
) -> FailureDecision:
    backoff = attempt.backoff
    if failure.needs_operator:
        seconds = backoff.operator_delay_seconds
    else:
        longest_seconds = circuit.probe_seconds if circuit else backoff.longest_delay_seconds
        seconds = min(_get_wait_seconds(failing_seconds), longest_seconds)
        if follows_schedule:
            seconds = max(seconds, backoff.get_delay_seconds(tries=attempt.number))
    return FailureDecision(FailureAction.WAIT, max(seconds, failure.retry_after_seconds), fail_over=True)
