"""Buffers changes to a provider's failure state and writes them to the database together."""

from __future__ import annotations

from typing import Any, Final

from psycopg import Connection

from outbox_mail.outbox.holds import circuit_breaker, provider_records
from outbox_mail.outbox.policy.model import FailureHistory, PolicyUpdate
from outbox_mail.outbox.records import AttemptFailure, Outbox
from outbox_mail.outbox.signals import ProviderHeld, ProviderRecovered

_TICK_SECONDS: Final = 1e-6


class LockedProviderRecord:
    """A provider's failure state, locked in the database for the current transaction.

    Changes are buffered until ``flush()`` is called. Every worker thread needs the lock during an outage, and
    writing each change separately could make threads wait until their leases expire.
    """

    def __init__(self, connection: Connection[Any], outbox: Outbox, provider: str) -> None:
        self._connection = connection
        self._outbox = outbox
        self._provider = provider
        self.record, self.now = provider_records.lock_provider_record(connection, outbox, provider)
        self.signals: list[ProviderHeld | ProviderRecovered] = []
        """The signals to emit after the commit."""
        self.has_closed = False
        """Whether the circuit breaker has closed, even if operators never saw it open."""
        self._cause: AttemptFailure | None = None
        self._histories: dict[str, FailureHistory] = {}
        self._original = self.record

    def apply_update(self, message_id: str, update: PolicyUpdate, cause: AttemptFailure | None = None) -> None:
        """Apply the state changes that result from one send, opening or closing the circuit breaker if needed.

        ``cause`` is the error if the send failed.
        """
        connection, outbox, provider = self._connection, self._outbox, self._provider
        before, after = self.record.circuit, update.record.circuit
        if before and (after is None or after.opened_at != before.opened_at):
            circuit_breaker.close_circuit(connection, outbox, provider, before, self.now)
            if before.is_reported:
                self.signals.append(ProviderRecovered(provider, self.now - before.opened_at))
            self.has_closed = True
            before = None
        if after and cause:
            if before is None:
                circuit_breaker.open_circuit(connection, outbox, provider, after, cause)
            if after.is_reported and not (before and before.is_reported):
                circuit_breaker.report_circuit(connection, outbox, provider, cause)
                wait_seconds = round(after.probe_at - self.now, 3)
                self.signals.append(ProviderHeld(provider, cause.code, cause.error_class, wait_seconds))
            if update.release_parked:
                circuit_breaker.release_parked_messages(connection, outbox, provider)
        self.record = update.record
        if cause:
            self._cause = cause
        if update.history:
            self._histories[message_id] = update.history
        # Advance the clock slightly, because the policy orders results by time.
        self.now += _TICK_SECONDS

    def flush(self) -> int | None:
        """Write the buffered changes to the database.

        Returns the id of the open circuit breaker's row, or None if the breaker is closed or nothing has changed.
        """
        if self.record == self._original and self._cause is None:
            return None
        connection, outbox, provider = self._connection, self._outbox, self._provider
        provider_records.save_provider_record(connection, outbox, provider, self.record)
        if self._histories:
            provider_records.save_failure_histories(connection, outbox, provider, self._histories)
        if self.record.circuit is None:
            return None
        return circuit_breaker.save_circuit(connection, outbox, provider, self.record.circuit, self._cause)
