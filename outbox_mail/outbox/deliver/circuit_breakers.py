"""Applies the failure policy to the provider records that all workers share."""

from __future__ import annotations

import re
import threading
from collections.abc import Callable
from dataclasses import replace
from typing import Any, Final, TypeVar
from uuid import UUID

from psycopg import Connection

from outbox_mail.errors import DeliveryError, ErrorClass
from outbox_mail.outbox import transitions
from outbox_mail.outbox.db.pool import Database
from outbox_mail.outbox.deliver.claimed_row import ClaimedMessage
from outbox_mail.outbox.holds import circuit_breaker, provider_records
from outbox_mail.outbox.policy.failures import FailurePolicy, record_success
from outbox_mail.outbox.policy.model import Attempt, Decision, ProbePolicy, ProviderRecord, Response, Update
from outbox_mail.outbox.records import Failure, Outbox
from outbox_mail.outbox.signals import ProviderHeld, ProviderRecovered, Signals

T = TypeVar("T")

_DATABASE_TIMEOUT_SECONDS: Final = 900.0
"""As long as for recording the outcome, which cannot happen before the decision."""
_LOCAL_PART: Final = re.compile(r"(?:\"[^\"]*\"|[^\s<>\"'(),:;@]+)@")


class CircuitBreakers:
    """The circuit breakers of one channel. Thread-safe; sends no statement while nothing fails."""

    def __init__(
        self, database: Database, outbox: Outbox, signals: Signals, policy: ProbePolicy, *, failures: int
    ) -> None:
        self._database, self._outbox, self._signals = database, outbox, signals.of(outbox.name)
        self._policy = FailurePolicy(policy, failures)
        self._locks: dict[str, threading.Lock] = {}
        self._reported: dict[str, str | None] = {}
        """By provider, the latest failure after which this process has reported a success."""

    def admit(self, provider: str, attempt: Attempt) -> bool:
        """Return whether the message may probe a provider whose circuit is open."""

        def apply(connection: Connection[Any], record: ProviderRecord, now: float) -> bool:
            admitted = self._policy.admit(attempt, record, now)
            if admitted and admitted.circuit and admitted != record:
                provider_records.save_record(connection, self._outbox, provider, admitted)
                circuit_breaker.save_circuit(connection, self._outbox, provider, admitted.circuit)
            return admitted is not None

        return self._run_locked(provider, apply)

    def record_failure(
        self, provider: str, attempt: Attempt, response: Response, error: DeliveryError
    ) -> tuple[Decision, int | None]:
        """Record a failure. Return the decision, and the id of the hold if the circuit is open."""
        outbox, id_, cause = self._outbox, UUID(attempt.message_id), _describe_cause(error, provider)

        def apply(
            connection: Connection[Any], record: ProviderRecord, now: float
        ) -> tuple[Decision, int | None, ProviderHeld | None]:
            unknown = response.error_class is ErrorClass.UNKNOWN
            count = provider_records.count_unknown_outcomes(connection, outbox, id_) if unknown else 0
            decision, update = self._policy.decide(response, replace(attempt, unknown_outcomes=count), record, now)
            self._save(connection, provider, update)
            if update.history:
                provider_records.save_history(connection, outbox, id_, provider, update.history)
            if (circuit := update.record.circuit) is None:
                return decision, None, None
            if record.circuit:
                return decision, circuit_breaker.save_circuit(connection, outbox, provider, circuit, cause), None
            opened = ProviderHeld(provider, cause.code, cause.error_class, round(circuit.probe_at - now, 3))
            return decision, circuit_breaker.open_circuit(connection, outbox, provider, circuit, cause), opened

        decision, hold_id, signal = self._run_locked(provider, apply)
        if signal:
            self._signals.emit(signal)
        return decision, hold_id

    def should_report_success(self, provider: str, message: ClaimedMessage) -> bool:
        """Return whether the message's success could change the provider's record. True once for each failure."""
        failed_at = (message.provider_failures or {}).get(provider)
        if failed_at is not None and failed_at != self._reported.get(provider):
            self._reported[provider] = failed_at
            return True
        return bool(message.failure_history) or provider in message.get_holds()

    def record_success(self, provider: str, attempt: Attempt) -> None:
        """Record that the provider accepted a message. Call it after the message's outcome is stored."""

        def apply(connection: Connection[Any], record: ProviderRecord, now: float) -> float | None:
            update = record_success(attempt, record, now)
            self._save(connection, provider, update)
            if record.circuit is None or update.record.circuit:
                return None
            circuit_breaker.close_circuit(connection, self._outbox, provider, now - record.circuit.opened_at)
            return now - record.circuit.opened_at

        if (open_seconds := self._run_locked(provider, apply)) is not None:
            self._signals.emit(ProviderRecovered(provider, open_seconds))
            self.reroute_parked()

    def reroute_parked(self) -> None:
        """Let messages that are parked for one provider try their other providers again."""
        if self._outbox.route is None:
            self._run(lambda connection: circuit_breaker.reroute_parked(connection, self._outbox))

    def collect_refund(self, provider: str, message_id: UUID) -> None:
        """Apply a refund that another worker granted before this message's failure was stored."""
        self._run(lambda connection: transitions.refund_attempts(connection, self._outbox, provider, [message_id]))

    def _save(self, connection: Connection[Any], provider: str, update: Update) -> None:
        provider_records.save_record(connection, self._outbox, provider, update.record)
        if update.refund:
            provider_records.refund(connection, self._outbox, provider, update.refund)
        if update.wake:
            provider_records.wake(connection, self._outbox, provider, update.wake)

    def _run_locked(self, provider: str, apply: Callable[[Connection[Any], ProviderRecord, float], T]) -> T:
        def run(connection: Connection[Any]) -> T:
            with connection.transaction():
                return apply(connection, *provider_records.lock_record(connection, self._outbox, provider))

        # Threads queue here rather than in the database, where they would occupy the whole connection pool.
        with self._locks.setdefault(provider, threading.Lock()):
            return self._run(run)

    def _run(self, operation: Callable[[Connection[Any]], T]) -> T:
        return self._database.run_with_retries(
            operation, timeout_seconds=_DATABASE_TIMEOUT_SECONDS, interruptible=False
        )[0]


def _describe_cause(error: DeliveryError, provider: str) -> Failure:
    # A permanent rejection of every message needs an operator.
    error_class = ErrorClass.OPERATOR if error.error_class is ErrorClass.PERMANENT else error.error_class
    # Every operator sees the hold, and it outlives the message, so it must not name a recipient.
    return Failure(error_class, error.code, _LOCAL_PART.sub("***@", str(error)), provider)
