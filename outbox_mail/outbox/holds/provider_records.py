"""Reads and writes the recent failures of each provider and each message, which the failure policy evaluates."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import fields
from typing import Any, Final
from uuid import UUID

from psycopg import Connection
from psycopg.types.json import Jsonb

from outbox_mail.outbox.claim_conditions import build_last_acceptance_time_sql, build_match_ids_sql
from outbox_mail.outbox.holds import circuit_breaker
from outbox_mail.outbox.policy.model import FailureHistory, ProviderRecord
from outbox_mail.outbox.records import Outbox

# An open circuit breaker is stored separately, as a hold, so that the claim query and operators can see it.
_STORED_FIELDS: Final = tuple(field.name for field in fields(ProviderRecord) if field.name != "circuit")
_MAX_NUMBER: Final = 1e12
"""The upper limit on the numbers in a failure history. JSON allows numbers that overflow a float."""


def lock_provider_record(connection: Connection[Any], outbox: Outbox, provider: str) -> tuple[ProviderRecord, float]:
    """Lock a provider's failure record until the transaction ends. Return the record and the database's time."""
    [(stored, now, sent_at, *_)] = connection.execute(
        # Other workers wait for this lock, so commit asynchronously, and time out if this process freezes.
        f"""INSERT INTO outbox_provider_records AS r (channel, provider) VALUES (%(channel)s, %(provider)s)
            ON CONFLICT (channel, provider) DO UPDATE SET failed_at = r.failed_at
            RETURNING r.state, extract(epoch FROM clock_timestamp())::float8,
                extract(epoch FROM least(clock_timestamp(),
                    coalesce(({build_last_acceptance_time_sql(outbox)}), 'epoch')))::float8,
                set_config('synchronous_commit', 'off', true),
                set_config('idle_in_transaction_session_timeout', '3s', true)""",
        {"channel": outbox.name, "provider": provider},
    ).fetchall()
    state = {name: stored[name] for name in _STORED_FIELDS if name in stored}
    # Workers do not report successes while nothing fails.
    state["accepted_at"] = max(state.get("accepted_at", 0.0), sent_at)
    return ProviderRecord(circuit=circuit_breaker.lock_circuit(connection, outbox, provider), **state), now


def save_provider_record(connection: Connection[Any], outbox: Outbox, provider: str, record: ProviderRecord) -> None:
    """Save a provider's failure record, which the caller must have locked. The circuit breaker is not saved."""
    state = {name: getattr(record, name) for name in _STORED_FIELDS}
    failed_at = record.failed_at if record.failed_at > record.accepted_at else None
    connection.execute(
        """UPDATE outbox_provider_records SET state = %s, failed_at = to_timestamp(%s)
            WHERE channel = %s AND provider = %s""",
        [Jsonb(state), failed_at, outbox.name, provider],
    )


def parse_failure_history(failure_history: object, provider: str) -> FailureHistory | None:
    """Return a provider's entry in the ``failure_history`` column, or None if it is missing or malformed."""
    if not isinstance(failure_history, Mapping):
        return None
    entry = failure_history.get(provider)
    match entry:
        case [str(), int() | float(), int() | float(), int()] if all(0 <= n < _MAX_NUMBER for n in entry[1:]):
            return FailureHistory(*entry)
    return None


def save_failure_histories(
    connection: Connection[Any], outbox: Outbox, provider: str, histories: Mapping[str, FailureHistory]
) -> None:
    """Store the failures that messages had at ``provider`` in their ``failure_history`` column.

    ``histories`` maps each message id to its new history. Locked messages are skipped, because all workers wait for
    the caller's lock on the provider.
    """
    connection.execute(
        f"""UPDATE {outbox.table} m SET failure_history =
                CASE jsonb_typeof(failure_history) WHEN 'object' THEN failure_history ELSE '{{}}' END
                || (%(histories)s::jsonb -> id::text)
            WHERE {build_match_ids_sql(outbox, wait_for_lock=False)}""",
        {"histories": Jsonb({id_: {provider: history} for id_, history in histories.items()}), "ids": list(histories)},
    )


def count_unknown_outcomes(connection: Connection[Any], outbox: Outbox, id_: UUID) -> int:
    """Return the number of attempts after which it was unknown whether the provider had accepted the message."""
    [(count,)] = connection.execute(
        f"SELECT count(*) FROM {outbox.attempts} WHERE message_id = %s AND error_class = 'unknown'", [id_]
    ).fetchall()
    return int(count)
