"""Delivers a single message, from claiming it to recording the outcome."""

from __future__ import annotations

import logging
import math
import time
import traceback
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Final, NamedTuple
from uuid import UUID

from outbox_mail.constants import Priority
from outbox_mail.errors import (
    BusyError,
    DatabaseUnavailableError,
    DeliveryError,
    ErrorClass,
    HeldError,
    get_error_class_name,
)
from outbox_mail.outbox import relay_queries
from outbox_mail.outbox.db.pool import Database
from outbox_mail.outbox.deliver.at_most_once import mark_at_most_once
from outbox_mail.outbox.deliver.byte_budget import BudgetExceededError, BudgetRequest, ByteBudget
from outbox_mail.outbox.deliver.channel import Channel, SecretStore
from outbox_mail.outbox.deliver.claimed_row import ClaimedMessage
from outbox_mail.outbox.deliver.classify import classify_error, compute_fingerprint
from outbox_mail.outbox.deliver.dispatch import Dispatcher, DispatchResult
from outbox_mail.outbox.deliver.outcomes import (
    build_attempt_failure,
    build_rejection_failure,
    format_rejections,
    merge_recipient_states,
    serialize_outcomes,
)
from outbox_mail.outbox.deliver.provider import Deadline, PreparedMessage, RecipientOutcome, RecipientState, SendResult
from outbox_mail.outbox.deliver.recipient_screen import RecipientScreen
from outbox_mail.outbox.deliver.recorder import DeliveryStateWriter, RetryScheduler
from outbox_mail.outbox.deliver.requeue_expiry import was_requeued_before_expiry
from outbox_mail.outbox.deliver.retry import RetryPolicy
from outbox_mail.outbox.holds.parking import put_messages_on_hold
from outbox_mail.outbox.holds.provider_records import parse_failure_history
from outbox_mail.outbox.holds.throttle import upsert_throttle
from outbox_mail.outbox.policy.failures import decide_message_specific_failure
from outbox_mail.outbox.policy.model import DeliveryAttempt, FailureAction, FailureDecision
from outbox_mail.outbox.records import AttemptFailure, ProviderAcceptance
from outbox_mail.outbox.signals import Signal, Signals

_log = logging.getLogger(__name__)

_UNPUBLISH_TIMEOUT_SECONDS: Final = 60.0

Span = Callable[[Any], AbstractContextManager[object]]
NextIdSupplier = Callable[[], UUID | None]


class RateLimitHit(NamedTuple):
    """A message that hit a rate limit, with the error and the id of the throttle that now delays the message."""

    message: ClaimedMessage
    busy: BusyError
    hold_id: int


class SendTimeouts(NamedTuple):
    """The time limits of a provider that has its own deadline."""

    deadline_seconds: float
    send_within_seconds: float
    """The time allowed from claiming a message to finishing the send."""
    lease_seconds: float


class DeliveryResult(NamedTuple):
    """The result of a delivery attempt, which tells the caller what follow-up work is needed."""

    next_in_order: tuple[Priority, UUID] | None = None
    """The next message with the same ordering key."""
    limit_hit: RateLimitHit | None = None
    """The rate limit that the message hit, if any."""
    needs_isolation: bool = False
    """True if the message was not claimed because it may have crashed a worker, and must be retried in isolation."""
    resumed: Sequence[tuple[Priority, UUID]] = ()
    """Large messages that were waiting for the byte budget and now fit."""


@dataclass(frozen=True, slots=True)
class DeliveryPipeline:
    """Claims the messages of one channel, sends them and records their outcomes. The class is thread-safe."""

    channel: Channel
    database: Database
    dispatch: Dispatcher
    retry_policy: RetryPolicy
    signals: Signals
    deadline_seconds: float
    send_within_seconds: float
    """The time allowed from claiming a message to finishing the send. It must be shorter than the lease."""
    countdowns: RetryScheduler | None = None
    """Schedules retries through the broker. If None, the relay publishes them when they are due."""
    span: Span = nullcontext
    """Creates the tracing span for a message."""
    staging: str | None = None
    """The staging rule that keeps messages from their real recipients, or None in production."""
    budget: ByteBudget | None = None
    """The byte budget in which the channel reserves room for large messages, if it has one."""
    timeouts_by_provider: Mapping[str, SendTimeouts] = field(default_factory=dict)
    """The time limits that replace the defaults for some providers. They require rows that name their provider."""
    screen: RecipientScreen | None = None
    """Applies the channel's suppression list, if it has one."""
    _recorder: DeliveryStateWriter = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        recorder = DeliveryStateWriter(
            self.database,
            self.channel.outbox,
            self.signals,
            only_provider=self.dispatch.only_provider_name,
            staging=self.staging,
            countdowns=self.countdowns,
            remove_secrets=self.channel.remove_secrets if isinstance(self.channel, SecretStore) else None,
            lease_seconds_by_provider={name: each.lease_seconds for name, each in self.timeouts_by_provider.items()},
        )
        object.__setattr__(self, "_recorder", recorder)

    def deliver(self, id_: UUID, get_next_id: NextIdSupplier | None = None) -> DeliveryResult:
        """Claim, prepare and send a message, then record the outcome and return a ``DeliveryResult``.

        Delivery errors are stored in the database instead of being raised. Raises ``DatabaseUnavailableError`` if
        the database stays unavailable.

        ``get_next_id`` returns the id that this thread will deliver next. Omit it only if no other delivery is
        running in the process, because omitting it allows suspected poison messages to be claimed.
        """
        row = self._recorder.claim_message(id_, self.channel.list_at_most_once_kinds, isolated=get_next_id is None)
        if row == "suspect":
            return DeliveryResult(needs_isolation=True)
        if isinstance(row, str):
            return DeliveryResult(resumed=self._resume_waiting(id_))
        message = self.channel.read(row)
        try:
            with self.span(message):
                limit_hit = self._deliver_claimed_message(message, row, get_next_id or (lambda: None))
        finally:
            if self.budget:
                self.budget.release()
        next_in_order = self._recorder.reserve_next_in_order(message)
        return DeliveryResult(next_in_order, limit_hit, resumed=self._resume_waiting(id_))

    def _resume_waiting(self, finished_id: UUID) -> list[tuple[Priority, UUID]]:
        def make_due(request: BudgetRequest) -> bool:
            with self.database.connection() as connection:
                return relay_queries.resume_postponed_message(
                    connection, self.channel.outbox, request.id, request.claims
                )

        resumed: list[tuple[Priority, UUID]] = []
        if self.budget:
            self.budget.discard_resumed(finished_id)
            # The relay publishes the remaining messages after their delay.
            with suppress(DatabaseUnavailableError):
                resumed.extend((Priority(each.priority), each.id) for each in self.budget.resume_waiting(make_due))
        return resumed

    def _deliver_claimed_message(
        self, message: ClaimedMessage, row: Mapping[str, Any], get_next_id: NextIdSupplier
    ) -> RateLimitHit | None:
        started_at = None
        suppressed: Mapping[str, RecipientOutcome] = {}
        try:
            self._raise_if_expired(message, row)
            prepared = self.channel.prepare(message)
            if not message.at_most_once and self.channel.get_policy(message.kind).at_most_once:
                mark = partial(mark_at_most_once, outbox=self.channel.outbox, message=message)
                message = self._recorder.run_with_retries(mark)
            if self.screen:
                prepared, suppressed = self.screen.remove_suppressed(message, row, prepared)
            describe = partial(self._build_delivery_attempt, message, prepared)
            started_at = time.monotonic()
            sent = None
            if prepared.recipients or not suppressed:
                sent = self.dispatch.send(
                    message, prepared, self._get_deadline(row), describe, self._recorder.note_call
                )
            send_seconds = time.monotonic() - started_at
        except BudgetExceededError as exceeded:
            failure = AttemptFailure(ErrorClass.TRANSIENT, "limit_reached", str(exceeded))
            self._release_claim(message, failure, exceeded.delay_seconds)
            if self.budget:
                self.budget.add_waiting(exceeded.request)
            return None
        except Exception as error:  # noqa: BLE001 - the row must not stay SENDING, whatever a component raises
            classified = (
                error
                if isinstance(error, DeliveryError)
                else _report_unexpected_error(message, error, sending=bool(started_at))
            )
            self._apply_failure_decision(
                message,
                decide_message_specific_failure(
                    classify_error(classified), self._build_delivery_attempt(message, None, "")
                ),
                build_attempt_failure(classified),
            )
            return None
        if sent is None:
            failure = build_rejection_failure(ErrorClass.PERMANENT, "suppressed", None, suppressed)
            self._recorder.record_final_failure(message, failure)
            return None
        if isinstance(sent.error, BusyError):
            return self._postpone_rate_limited_message(message, sent.error)
        self._record_dispatch(message, prepared, sent, suppressed, send_seconds, get_next_id)
        self.dispatch.update_circuit_breakers(message, sent, describe)
        return None

    def _raise_if_expired(self, message: ClaimedMessage, row: Mapping[str, Any]) -> None:
        """Raise ``DeliveryError`` if the message is older than its delivery policy allows.

        A message's own ``expires_at`` replaces the policy's expiry, and the claim query has checked it.
        """
        expiry_seconds = self.channel.get_policy(message.kind).expires_after_seconds
        if expiry_seconds is None or row["age_seconds"] <= expiry_seconds:
            return
        if not row["expires"] or self._recorder.run_with_retries(
            lambda connection: was_requeued_before_expiry(connection, self.channel.outbox, message.id, expiry_seconds)
        ):
            raise DeliveryError(
                "expired",
                f"not sent within the template's expiry time of {expiry_seconds:g} s. "
                "Enqueue a new message if it is still needed",
            )

    def _record_dispatch(
        self,
        message: ClaimedMessage,
        prepared: PreparedMessage,
        sent: DispatchResult,
        suppressed: Mapping[str, RecipientOutcome],
        send_seconds: float,
        get_next_id: NextIdSupplier,
    ) -> None:
        if self.screen and sent.result:
            self.screen.record_refusals(message, sent.provider, sent.result)
        if sent.decision and not _are_all_outcomes_final(sent):
            failure = _add_refusals(_build_attempt_failure(sent), suppressed)
            self._apply_failure_decision(message, sent.decision, failure, sent.hold_id)
        elif sent.result:
            result = (
                replace(sent.result, outcomes={**sent.result.outcomes, **suppressed}) if suppressed else sent.result
            )
            self._record_result(message, prepared, sent.provider, result, send_seconds, get_next_id)

    def _build_delivery_attempt(
        self, message: ClaimedMessage, prepared: PreparedMessage | None, provider: str
    ) -> DeliveryAttempt:
        policy = self.channel.get_policy(message.kind)
        traits = message.get_failure_attributes() | {
            "domain": ",".join(sorted(set(prepared.domains if prepared else ())))
        }
        return DeliveryAttempt(
            message_id=str(message.id),
            claim=message.claims,
            number=message.attempt_count + 1,
            max_attempts=policy.max_attempts or self.retry_policy.max_attempts,
            backoff=self.retry_policy,
            max_failing_seconds=self.retry_policy.max_failing_seconds,
            kind=compute_fingerprint(message.kind),
            subject=compute_fingerprint(message.get_failure_grouping_key(prepared.recipients if prepared else ())),
            traits=frozenset(compute_fingerprint(f"{name} {value}") for name, value in traits.items()),
            urgent=message.priority == Priority.HIGH,
            at_most_once=message.at_most_once,
            duplicates_matter=policy.duplicates_matter or message.at_most_once,
            history=parse_failure_history(message.failure_history, provider),
        )

    def _get_deadline(self, row: Mapping[str, Any]) -> Deadline:
        route = self.channel.outbox.route
        timeouts = (route and self.timeouts_by_provider.get(row[route])) or self
        now, until = time.monotonic(), row["claimed_at"] + timeouts.send_within_seconds
        held_in_seconds = row["held_in_seconds"]
        held_at = math.inf if held_in_seconds is None else row["claimed_at"] + held_in_seconds
        if now >= until:
            # The process stalled or the database was slow. Nothing was sent, so no attempt is counted.
            raise DeliveryError(
                "late",
                "the worker stalled and its lease ran out before sending. The message will be retried",
                error_class=ErrorClass.UNAVAILABLE,
            )
        return Deadline(min(now + timeouts.deadline_seconds, until, held_at), held_at)

    def _record_result(
        self,
        message: ClaimedMessage,
        prepared: PreparedMessage,
        provider: str,
        result: SendResult,
        send_seconds: float,
        get_next_id: NextIdSupplier,
    ) -> None:
        # No attempts remain, so deferred recipients are recorded as refused.
        outcomes = {
            address: replace(outcome, state=RecipientState.REFUSED)
            if outcome.state is RecipientState.DEFERRED
            else outcome
            for address, outcome in result.outcomes.items()
        }
        states = merge_recipient_states(message, outcomes)
        if RecipientState.ACCEPTED not in states:
            return self._recorder.record_final_failure(
                message, build_rejection_failure(ErrorClass.PERMANENT, "recipients_refused", provider, outcomes)
            )
        refused = states.count(RecipientState.REFUSED)
        note = "; ".join(filter(None, (format_rejections(outcomes), result.remark)))
        remote_id = None if result.remote_id is None else str(result.remote_id)
        acceptance = ProviderAcceptance(
            message.id,
            provider,
            result.provider_message_id,
            serialize_outcomes(outcomes) if refused or message.outcomes else None,
            ("some_recipients_refused" if refused else result.remark_code, note) if refused or note else None,
            prepared.template_snapshot_id,
            prepared.redacted_parameters,
            remote_id,
        )
        return self._recorder.mark_sent(
            message, acceptance, send_seconds=send_seconds, refused_recipients=refused, next_id=get_next_id()
        )

    def _apply_failure_decision(
        self, message: ClaimedMessage, decision: FailureDecision, failure: AttemptFailure, hold_id: int | None = None
    ) -> None:
        unknown = failure.error_class == ErrorClass.UNKNOWN
        match decision.action:
            case FailureAction.FAIL | FailureAction.SKIP:
                if unknown and failure.code != "outcome_unknown":
                    failure = replace(failure, code="outcome_unknown", message=f"{failure.code}: {failure.message}")
                self._recorder.record_final_failure(message, failure)
            case FailureAction.RETRY:
                if (
                    unknown
                    and failure.provider
                    and not self.channel.get_policy(message.kind).duplicate_rather_than_late
                ):
                    failure = replace(failure, bound_seconds=self.dispatch.get_failover_delay_seconds(failure.provider))
                self._recorder.schedule_retry(message, failure, self.retry_policy.add_jitter(decision.delay_seconds))
            case FailureAction.THROTTLE:
                throttled = replace(failure, error_class=ErrorClass.TRANSIENT, code="limit_reached")
                self._release_claim(message, throttled, decision.delay_seconds)
            case FailureAction.WAIT:
                self._release_claim(message, failure, decision.delay_seconds)
            case FailureAction.PARK:
                # A rejected message goes behind the others, so that probes rotate through all of them.
                self._release_claim(message, failure, None if failure.code == "provider_held" else 0.0, hold_id=hold_id)

    def _postpone_rate_limited_message(self, message: ClaimedMessage, busy: BusyError) -> RateLimitHit | None:
        rate, outbox = busy.pace_per_second, self.channel.outbox
        scope, value = ("recipient_domain", busy.domain) if busy.domain else ("provider", busy.provider)
        hold_id = None
        if rate:
            hold_id = self._recorder.run_with_retries(
                lambda connection: upsert_throttle(connection, outbox, scope, value, rate, guessed=busy.guessed)
            )
        failure = AttemptFailure(ErrorClass.TRANSIENT, "limit_reached", str(busy), busy.provider)
        self._release_claim(message, failure, None if hold_id else busy.retry_after_seconds, hold_id=hold_id)
        return RateLimitHit(message, busy, hold_id) if hold_id else None

    def postpone_rate_limited_messages(self, limit_hit: RateLimitHit, ids: Collection[UUID]) -> list[UUID]:
        """Postpone the queued messages that would hit the same rate limit as ``limit_hit``. Return their ids.

        This saves the worker threads from claiming and preparing messages that cannot be sent yet. With a backlog of
        5,000 rate-limited messages, it reduces the delay for other messages from 30 s to 10 s.
        """
        with suppress(DatabaseUnavailableError), self.database.connection() as connection:
            if matching := self.channel.find_same_limit(
                connection, self.dispatch.routes, limit_hit.message, limit_hit.busy, ids
            ):
                return put_messages_on_hold(connection, self.channel.outbox, matching, limit_hit.hold_id)
        return []

    def _release_claim(
        self, message: ClaimedMessage, failure: AttemptFailure, seconds: float | None, *, hold_id: int | None = None
    ) -> None:
        self._recorder.release_claim(
            message, failure, seconds and self.retry_policy.add_jitter(seconds), hold_id=hold_id
        )

    def pop_outcome(self) -> Signal | None:
        """Return and clear the outcome of this thread's latest ``deliver()`` call.

        An outcome is available even if ``deliver()`` raised an exception after recording it.
        """
        return self._recorder.pop_outcome()

    def unpublish(self, ids: Sequence[UUID]) -> None:
        """Mark unclaimed messages as unpublished, so that the relay publishes them again when they are due.

        If the database is unavailable, the error is logged, and the relay recovers the messages after its republish
        timeout.
        """
        try:
            self.database.run_with_retries(
                lambda connection: relay_queries.unpublish(connection, self.channel.outbox, ids),
                timeout_seconds=_UNPUBLISH_TIMEOUT_SECONDS,
            )
        except DatabaseUnavailableError as error:
            _log.warning(
                "unpublish_failed",
                extra={"channel": self.channel.outbox.name, "messages": len(ids), "error": get_error_class_name(error)},
            )


def _are_all_outcomes_final(sent: DispatchResult) -> bool:
    """Return whether every recipient has a final outcome, so that nothing needs to be retried."""
    final = sent.decision is None or sent.decision.action in {FailureAction.FAIL, FailureAction.SKIP}
    return final and sent.result is not None and sent.result.cut_short is None


def _build_attempt_failure(sent: DispatchResult) -> AttemptFailure:
    error, result = sent.error, sent.result
    if isinstance(error, HeldError) and error.cause:
        return build_attempt_failure(error.cause)
    if not isinstance(error, DeliveryError):
        return AttemptFailure(ErrorClass.TRANSIENT, "provider_held", str(error), sent.provider)
    if result is None or result.cut_short:
        return build_attempt_failure(error, result.outcomes if result else None)
    return build_rejection_failure(error.error_class, error.code, sent.provider, result.outcomes)


def _add_refusals(failure: AttemptFailure, suppressed: Mapping[str, RecipientOutcome]) -> AttemptFailure:
    """Return the failure with the outcomes of the suppressed recipients added.

    Storing them keeps the recipients of a retry, and so its idempotency token, even if a suppression is removed.
    """
    return replace(failure, outcomes={**(failure.outcomes or {}), **serialize_outcomes(suppressed)})


def _report_unexpected_error(message: ClaimedMessage, error: Exception, *, sending: bool) -> DeliveryError:
    # The exception's text may contain values from the row; the traceback's source lines do not.
    _log.error(
        "delivery_internal_error",
        extra={
            "message_id": str(message.id),
            "exception": type(error).__name__,
            "traceback": "".join(traceback.format_tb(error.__traceback__)),
        },
    )
    return DeliveryError(
        "internal_error",
        f"unexpected {type(error).__name__} while {'sending' if sending else 'preparing'} the message. "
        "See the worker's log for the traceback",
        error_class=ErrorClass.UNKNOWN if sending else ErrorClass.TRANSIENT,
    )
