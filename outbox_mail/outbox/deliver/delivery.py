"""One message, from its claim to SENT."""

from __future__ import annotations

import logging
import math
import time
import traceback
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import dataclass, field, replace
from typing import Any, Final, NamedTuple
from uuid import UUID

from outbox_mail.errors import (
    BusyError,
    DatabaseUnavailableError,
    DeliveryError,
    ErrorClass,
    HeldError,
    ProviderError,
    Reach,
    cause_of,
)
from outbox_mail.names import Priority
from outbox_mail.outbox import due
from outbox_mail.outbox.database import Database
from outbox_mail.outbox.deliver.channel import Channel, Policy
from outbox_mail.outbox.deliver.claimed import ClaimedMessage
from outbox_mail.outbox.deliver.dispatch import Dispatch, Sent
from outbox_mail.outbox.deliver.ledger import Countdowns, Ledger
from outbox_mail.outbox.deliver.outcomes import as_json, failure_of, refusal_of, states_of, words_of
from outbox_mail.outbox.deliver.provider import Deadline, Prepared, State
from outbox_mail.outbox.deliver.retry import RetryPolicy
from outbox_mail.outbox.pace import pace_hold
from outbox_mail.outbox.parked import park
from outbox_mail.outbox.records import Acceptance, Failure
from outbox_mail.outbox.signals import Signals

_log = logging.getLogger(__name__)

_GIVE_BACK_PATIENCE_SECONDS: Final = 60.0
_NOT_AT_FAULT: Final = frozenset({ErrorClass.OPERATOR, ErrorClass.UNAVAILABLE})
"""The message waits, and no attempt is counted."""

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
            began_at = time.monotonic()
            sent = self._send(message, prepared, row)
            send_seconds = time.monotonic() - began_at
        except BusyError as busy:
            return self._wait_for_slot(message, busy)
        except HeldError as held:
            self._wait_for_provider(message, held)
        except DeliveryError as error:
            self._record_failure(message, error)
        except Exception as error:  # noqa: BLE001 - whatever a part raises, the row must not hang
            self._record_failure(message, _unexpected(message, error, sending=began_at is not None))
        else:
            self._record_result(message, prepared, sent, send_seconds, following)
            self.dispatch.recorded(message, sent)
        return None

    def _send(self, message: ClaimedMessage, prepared: Prepared, row: Mapping[str, Any]) -> Sent:
        now, until = time.monotonic(), row["claimed_at"] + self.send_within_seconds
        held_in_seconds = row["held_in_seconds"]
        held_at = math.inf if held_in_seconds is None else row["claimed_at"] + held_in_seconds
        if now >= until:
            # This process stood still, or the database took its time: nothing was sent, and no attempt is counted.
            raise DeliveryError(
                "late", "not sent within the lease: the worker stood still", error_class=ErrorClass.UNAVAILABLE
            )
        deadline = Deadline(min(now + self.deadline_seconds, until, held_at), held_at)
        return self.dispatch.send(message, prepared, deadline)

    def _record_result(
        self, message: ClaimedMessage, prepared: Prepared, sent: Sent, send_seconds: float, following: Following
    ) -> None:
        outcomes = dict(sent.result.outcomes)
        if sent.result.cut_short is not None:
            return self._record_failure(message, sent.result.cut_short, outcomes)
        deferred = [recipient for recipient, outcome in outcomes.items() if outcome.state is State.DEFERRED]
        states = states_of(message, outcomes)
        works = State.ACCEPTED in states
        # A full mailbox is its reader's fault, whether the provider takes others meanwhile or there are none.
        own_fault = works or all(outcomes[recipient].reach is Reach.ONE for recipient in deferred)
        if deferred and not self._gives_up(message, ErrorClass.TRANSIENT, None if own_fault else sent.provider):
            failure = refusal_of(ErrorClass.TRANSIENT, "recipients_deferred", sent.provider, outcomes)
            return self._retry(message, failure, sent.result.retry_after_seconds)
        for recipient in deferred:
            outcomes[recipient] = replace(outcomes[recipient], state=State.REFUSED)
        if not works:
            return self._ledger.fail(
                message, refusal_of(ErrorClass.PERMANENT, "recipients_refused", sent.provider, outcomes)
            )
        refused = states.count(State.REFUSED) + len(deferred)
        words = "; ".join(filter(None, (words_of(outcomes), sent.result.remark)))
        acceptance = Acceptance(
            message.id,
            sent.provider,
            sent.result.provider_message_id,
            as_json(outcomes) if refused or message.outcomes else None,
            ("some_recipients_refused" if refused else sent.result.remark_code, words) if refused or words else None,
            prepared.made_of,
            prepared.remains,
        )
        return self._ledger.accept(
            message, acceptance, send_seconds=send_seconds, refused_recipients=refused, following=following()
        )

    def _record_failure(
        self, message: ClaimedMessage, error: DeliveryError, outcomes: Mapping[str, Any] | None = None
    ) -> None:
        failure = failure_of(error, outcomes)
        waits = error.error_class in _NOT_AT_FAULT and not self._fails_alone(message, error)
        if waits and error.error_class is ErrorClass.OPERATOR:
            return self._release(message, failure, self.retry_policy.operator_delay_seconds)
        if waits:
            # A provider that is down is held. Nothing holds a store, which may take long to fail.
            tries = message.claims if error.provider is None else 1
            return self._release(
                message, failure, self.retry_policy.wait_seconds(error.retry_after_seconds, tries=tries)
            )
        if self._gives_up(message, error.error_class, error.provider):
            if error.error_class is ErrorClass.UNKNOWN:
                failure = replace(failure, code="outcome_unknown", message=f"{error.code}: {failure.message}")
            return self._ledger.fail(message, failure)
        if error.error_class is ErrorClass.UNKNOWN and error.provider is not None:
            may_double = self.channel.policy(message.kind).duplicate_rather_than_late
            bound_seconds = None if may_double else self.dispatch.bound_seconds(error.provider)
            failure = replace(failure, bound_seconds=bound_seconds)
        return self._retry(message, failure, error.retry_after_seconds)

    def _fails_alone(self, message: ClaimedMessage, error: DeliveryError) -> bool:
        """Whether what the provider says of all messages is true of this one only: it came again and again."""
        return (
            error.provider is not None
            and error.reach is Reach.ALL
            and self._came_often(message)
            and self.dispatch.breakers.takes_others(error.provider, message.id)
        )

    def _came_often(self, message: ClaimedMessage) -> bool:
        """Whether it was sent so often in vain that the cause may be itself, where its channel looks for that."""
        return message.claims > self.retry_policy.max_attempts and not self.channel.policy(message.kind).waits_alone

    def _wait_for_provider(self, message: ClaimedMessage, held: HeldError) -> None:
        waits = Failure(ErrorClass.TRANSIENT, "provider_held", str(held), held.provider)
        failure = waits if held.cause is None else failure_of(held.cause)
        self._release(message, failure, held.retry_after_seconds, hold_id=held.hold_id)

    def _wait_for_slot(self, message: ClaimedMessage, busy: BusyError) -> Met | None:
        pace, outbox = busy.pace_per_second, self.channel.outbox
        scope, value = ("recipient_domain", busy.domain) if busy.domain else ("provider", busy.provider)
        hold_id = None
        if pace:
            hold_id = self._ledger.write(
                lambda connection: pace_hold(connection, outbox, scope, value, pace, guessed=busy.guessed)
            )
        waits = Failure(ErrorClass.TRANSIENT, "limit_reached", str(busy), busy.provider)
        seconds = busy.retry_after_seconds
        if isinstance(busy.__cause__, ProviderError) and self._came_often(message):
            # The provider says so to this one each time, and each time all others have to wait, too.
            seconds = self.retry_policy.wait_seconds(seconds)
        self._release(message, waits, None if hold_id else seconds, hold_id=hold_id)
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

    def _gives_up(self, message: ClaimedMessage, error_class: ErrorClass, provider: str | None) -> bool:
        """Whether it ends FAILED. ``provider``: who has to take others meanwhile, else it is no message's fault."""
        policy = self.channel.policy(message.kind)
        max_attempts = policy.max_attempts or self.retry_policy.max_attempts
        gives_up = self.retry_policy.gives_up(
            error_class, message.attempt_count + 1, at_most_once=message.at_most_once, max_attempts=max_attempts
        )
        if not gives_up or provider is None or error_class is ErrorClass.PERMANENT:
            return gives_up
        if error_class is ErrorClass.UNKNOWN and (
            message.at_most_once
            or (policy.copies_matter and self.dispatch.breakers.is_copied_enough(message.id, max_attempts))
        ):
            return True
        return self.dispatch.breakers.takes_others(provider, message.id)

    def _retry(self, message: ClaimedMessage, failure: Failure, retry_after_seconds: float | None) -> None:
        attempts = message.attempt_count + 1
        # While answers get lost each attempt may be one more copy: later ones wait longer.
        step = attempts + 1 if failure.error_class == ErrorClass.UNKNOWN and attempts > 1 else attempts
        self._ledger.retry(message, failure, self.retry_policy.delay_seconds(step, retry_after_seconds))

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
                lambda connection: due.unpublish(connection, self.channel.outbox, ids),
                patience_seconds=_GIVE_BACK_PATIENCE_SECONDS,
            )
        except DatabaseUnavailableError as error:
            _log.warning(
                "not_given_back",
                extra={"channel": self.channel.outbox.name, "messages": len(ids), "error": cause_of(error)},
            )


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
