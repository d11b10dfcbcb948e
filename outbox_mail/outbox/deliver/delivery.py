"""One message, from its claim to SENT."""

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
    Reach,
    cause_of,
)
from outbox_mail.outbox import relay_queries
from outbox_mail.outbox.db.pool import Database
from outbox_mail.outbox.deliver.channel import Channel, Policy, SecretStore
from outbox_mail.outbox.deliver.claimed_row import ClaimedMessage
from outbox_mail.outbox.deliver.classify import classify, fingerprint
from outbox_mail.outbox.deliver.dispatch import Dispatch, DispatchResult
from outbox_mail.outbox.deliver.outcomes import as_json, failure_of, refusal_of, states_of, words_of
from outbox_mail.outbox.deliver.provider import Deadline, Prepared, SendResult, State
from outbox_mail.outbox.deliver.recorder import Countdowns, Ledger
from outbox_mail.outbox.deliver.retry import RetryPolicy
from outbox_mail.outbox.holds.parking import park
from outbox_mail.outbox.holds.provider_records import read_history
from outbox_mail.outbox.holds.throttle import pace_hold
from outbox_mail.outbox.policy.failures import decide_alone
from outbox_mail.outbox.policy.model import Action, Attempt, Decision
from outbox_mail.outbox.records import Acceptance, Failure
from outbox_mail.outbox.signals import Signals

_log = logging.getLogger(__name__)

_GIVE_BACK_PATIENCE_SECONDS: Final = 60.0

Span = Callable[[Any], AbstractContextManager[object]]
Following = Callable[[], UUID | None]


class Met(NamedTuple):
    """A message that met a limit, and the hold under which it waits now."""

    message: ClaimedMessage
    busy: BusyError
    hold_id: int


class After(NamedTuple):
    """What is to be done after a message."""

    next_in_turn: tuple[Priority, UUID] | None = None
    """The next message of its ordering key."""
    met: Met | None = None
    """The limit that it met, and that others may meet: see ``Delivery.park_alike``."""
    needs_isolation: bool = False
    """The message is a suspect and was not claimed: deliver it again when nothing else is in flight."""


@dataclass(frozen=True, slots=True)
class Delivery:
    """The parts that delivering needs. One instance serves all threads of a process."""

    channel: Channel
    database: Database
    dispatch: Dispatch
    retry_policy: RetryPolicy
    signals: Signals
    deadline_seconds: float
    send_within_seconds: float
    """So long after its claim a message is not sent any more: the reaper may soon give it to somebody else."""
    countdowns: Countdowns | None = None
    """None: the table alone carries every wait."""
    span: Span = nullcontext
    """Traces the way of one message."""
    staging: str | None = None
    """The rules by which messages are kept from their recipients where this is not production."""
    _ledger: Ledger = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        ledger = Ledger(
            self.database,
            self.channel.outbox,
            self.signals,
            only_provider=self.dispatch.only,
            staging=self.staging,
            countdowns=self.countdowns,
            remove_secrets=self.channel.remove_secrets if isinstance(self.channel, SecretStore) else None,
        )
        object.__setattr__(self, "_ledger", ledger)

    def deliver(self, id_: UUID, following: Following | None = None) -> After:
        """Claim one message, prepare it, send it with no connection held, and record at once what became of it.

        ``following`` gives the id that this thread calls with next, if it knows it by then. Omit it only if the
        process has no other delivery in flight: a suspect is claimed only then.

        Never raises for anything that is wrong with the message or the provider: that ends in the row. Raises
        ``DatabaseUnavailableError`` when the database stays away: before the claim nothing has happened to the message,
        after it the reaper frees the row.
        """
        row = self._ledger.claim(id_, self.channel.at_most_once, isolated=following is None)
        if isinstance(row, str):
            return After(needs_isolation=row == "suspect")
        message = self.channel.read(row)
        with self.span(message):
            met = self._deliver(message, row, following or (lambda: None))
        return After(self._ledger.next_in_turn(message), met)

    def _deliver(self, message: ClaimedMessage, row: Mapping[str, Any], following: Following) -> Met | None:
        began_at = None
        try:
            _require_worth(self.channel.policy(message.kind), row)
            prepared = self.channel.prepare(message)
            describe = partial(self._describe, message, prepared)
            began_at = time.monotonic()
            sent = self.dispatch.send(message, prepared, self._get_deadline(row), describe)
            send_seconds = time.monotonic() - began_at
        except Exception as error:  # noqa: BLE001 - the row must not stay SENDING, whatever a component raises
            known = error if isinstance(error, DeliveryError) else _unexpected(message, error, sending=bool(began_at))
            self._apply(message, decide_alone(classify(known), self._describe(message, None, "")), failure_of(known))
            return None
        if isinstance(sent.error, BusyError):
            return self._wait_for_slot(message, sent.error)
        if sent.decision and not _is_settled(sent):
            self._apply(message, sent.decision, _describe_failure(sent), sent.hold_id)
        elif sent.result:
            self._record_result(message, prepared, sent.provider, sent.result, send_seconds, following)
        self.dispatch.finish(message, sent, describe)
        return None

    def _describe(self, message: ClaimedMessage, prepared: Prepared | None, provider: str) -> Attempt:
        policy = self.channel.policy(message.kind)
        traits = message.get_traits() | {"domain": ",".join(sorted(set(prepared.domains if prepared else ())))}
        return Attempt(
            message_id=str(message.id),
            claim=message.claims,
            claimed_at=message.locked_at,
            number=message.attempt_count + 1,
            max_attempts=policy.max_attempts or self.retry_policy.max_attempts,
            backoff=self.retry_policy,
            subject=fingerprint(message.get_subject(prepared.recipients if prepared else ())),
            traits={name: fingerprint(value) for name, value in traits.items()},
            urgent=message.priority == Priority.HIGH,
            at_most_once=message.at_most_once,
            duplicates_matter=policy.copies_matter,
            trusts_reach=policy.waits_alone,
            history=read_history(message.failure_history, provider),
        )

    def _get_deadline(self, row: Mapping[str, Any]) -> Deadline:
        now, until = time.monotonic(), row["claimed_at"] + self.send_within_seconds
        held_in_seconds = row["held_in_seconds"]
        held_at = math.inf if held_in_seconds is None else row["claimed_at"] + held_in_seconds
        if now >= until:
            # This process stood still, or the database took its time: nothing was sent, and no attempt is counted.
            raise DeliveryError(
                "late", "not sent within the lease: the worker stood still", error_class=ErrorClass.UNAVAILABLE
            )
        return Deadline(min(now + self.deadline_seconds, until, held_at), held_at)

    def _record_result(
        self,
        message: ClaimedMessage,
        prepared: Prepared,
        provider: str,
        result: SendResult,
        send_seconds: float,
        following: Following,
    ) -> None:
        # A recipient that is still deferred has no attempts left.
        outcomes = {
            address: replace(outcome, state=State.REFUSED) if outcome.state is State.DEFERRED else outcome
            for address, outcome in result.outcomes.items()
        }
        states = states_of(message, outcomes)
        if State.ACCEPTED not in states:
            return self._ledger.fail(
                message, refusal_of(ErrorClass.PERMANENT, "recipients_refused", provider, outcomes)
            )
        refused = states.count(State.REFUSED)
        words = "; ".join(filter(None, (words_of(outcomes), result.remark)))
        acceptance = Acceptance(
            message.id,
            provider,
            result.provider_message_id,
            as_json(outcomes) if refused or message.outcomes else None,
            ("some_recipients_refused" if refused else result.remark_code, words) if refused or words else None,
            prepared.made_of,
            prepared.remains,
        )
        return self._ledger.accept(
            message, acceptance, send_seconds=send_seconds, refused_recipients=refused, following=following()
        )

    def _apply(self, message: ClaimedMessage, decision: Decision, failure: Failure, hold_id: int | None = None) -> None:
        unknown = failure.error_class == ErrorClass.UNKNOWN
        match decision.action:
            case Action.FAIL | Action.SKIP:
                if unknown:
                    failure = replace(failure, code="outcome_unknown", message=f"{failure.code}: {failure.message}")
                self._ledger.fail(message, failure)
            case Action.RETRY:
                if unknown and failure.provider and not self.channel.policy(message.kind).duplicate_rather_than_late:
                    failure = replace(failure, bound_seconds=self.dispatch.bound_seconds(failure.provider))
                self._ledger.retry(message, failure, self.retry_policy.spread(decision.delay_seconds))
            case Action.THROTTLE:
                throttled = replace(failure, error_class=ErrorClass.TRANSIENT, code="limit_reached")
                self._release(message, throttled, decision.delay_seconds)
            case Action.WAIT:
                self._release(message, failure, decision.delay_seconds)
            case Action.PARK:
                # A rejected urgent message goes behind the untried ones. All others keep their place.
                rejected_urgent = message.priority == Priority.HIGH and failure.code != "provider_held"
                self._release(message, failure, 0.0 if rejected_urgent else None, hold_id=hold_id)

    def _wait_for_slot(self, message: ClaimedMessage, busy: BusyError) -> Met | None:
        pace, outbox = busy.pace_per_second, self.channel.outbox
        scope, value = ("recipient_domain", busy.domain) if busy.domain else ("provider", busy.provider)
        hold_id = None
        if pace:
            hold_id = self._ledger.write(
                lambda connection: pace_hold(connection, outbox, scope, value, pace, guessed=busy.guessed)
            )
        waits = Failure(ErrorClass.TRANSIENT, "limit_reached", str(busy), busy.provider)
        self._release(message, waits, None if hold_id else busy.retry_after_seconds, hold_id=hold_id)
        return Met(message, busy, hold_id) if hold_id else None

    def park_alike(self, met: Met, ids: Collection[UUID]) -> list[UUID]:
        """Park those of ``ids`` that would meet the same limit; returns which.

        A backlog for one provider comes in whole batches. Claimed and prepared one by one, only to be given back, it
        would keep the senders from everybody else's messages: behind 5,000, those waited for 30 s and not for 10.
        """
        with suppress(DatabaseUnavailableError), self.database.connection() as connection:
            if alike := self.channel.alike(connection, self.dispatch.routes, met.message, met.busy, ids):
                return park(connection, self.channel.outbox, alike, met.hold_id)
        return []

    def _release(
        self, message: ClaimedMessage, failure: Failure, seconds: float | None, *, hold_id: int | None = None
    ) -> None:
        self._ledger.release(message, failure, seconds and self.retry_policy.spread(seconds), hold_id=hold_id)

    def give_back(self, ids: Sequence[UUID]) -> None:
        """Nobody here delivers these after all: the relay publishes them again when they are due.

        It also finds what could not be given back, as the database stayed away, only later.
        """
        try:
            self.database.persist(
                lambda connection: relay_queries.unpublish(connection, self.channel.outbox, ids),
                patience_seconds=_GIVE_BACK_PATIENCE_SECONDS,
            )
        except DatabaseUnavailableError as error:
            _log.warning(
                "not_given_back",
                extra={"channel": self.channel.outbox.name, "messages": len(ids), "error": cause_of(error)},
            )


def _is_settled(sent: DispatchResult) -> bool:
    """Return whether the provider answered for every recipient and none will be tried again."""
    final = sent.decision is None or sent.decision.action in {Action.FAIL, Action.SKIP}
    return final and sent.result is not None and sent.result.cut_short is None


def _describe_failure(sent: DispatchResult) -> Failure:
    error, result = sent.error, sent.result
    if isinstance(error, HeldError) and error.cause:
        return failure_of(error.cause)
    if not isinstance(error, DeliveryError):
        return Failure(ErrorClass.TRANSIENT, "provider_held", str(error), sent.provider)
    if result is None or result.cut_short:
        return failure_of(error, result.outcomes if result else None)
    failure = refusal_of(error.error_class, error.code, sent.provider, result.outcomes)
    if error.error_class is not ErrorClass.PERMANENT:
        return failure
    # The provider may be at fault, so only the refusals that name their recipient as the cause are final.
    final = {address: outcome for address, outcome in result.outcomes.items() if outcome.reach is Reach.ONE}
    return replace(failure, outcomes=as_json(final))


def _require_worth(policy: Policy, row: Mapping[str, Any]) -> None:
    """A kind may say how long its messages are worth sending; a row that says so itself was looked at by the claim."""
    worth_seconds = policy.expires_after_seconds
    if worth_seconds is not None and not row["expires"] and row["age_seconds"] > worth_seconds:
        raise DeliveryError(
            "expired", f"not sent within {worth_seconds:g} s, after which its template says that it is worthless"
        )


def _unexpected(message: ClaimedMessage, error: Exception, *, sending: bool) -> DeliveryError:
    # The traceback's source lines hold no values of the row, unlike the exception's text.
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
        f"{type(error).__name__} while {'sending' if sending else 'preparing'}; see the worker's log",
        error_class=ErrorClass.UNKNOWN if sending else ErrorClass.TRANSIENT,
    )
