"""Decides whether a rejection is final, or may be due to an earlier change that the row has overtaken.

The API rejects a new product while the deletion that frees its SKU is on its way, and a customer's deletion while that
of an order is. An ORM does not report insertions and deletions in the order that the API needs, so these follow their
whole transaction. To keep rejected rows from waiting for each other for ever, a row that was rejected since the last
earlier change arrived counts as finished.
"""

import math
import uuid
from enum import Enum, auto
from typing import Final, NamedTuple

from outbox_mail.constants import POSTPONED_CODE
from outbox_mail.events.outbox import EVENTS
from outbox_mail.events.related_entities import BLOCKERS_SQL
from outbox_mail.outbox.message_state import MessageState, build_pending_state_sql
from outbox_mail.outbox.write.text_encoding import encode_array
from outbox_mail.sync.rows import Row
from outbox_mail.sync.source import Source
from outbox_mail.sync.state import SyncState
from outbox_mail.sync.store import Store

_OWN_CREATED_AT: Final = """(
    SELECT own.created_at FROM outbox_event_deliveries own
    WHERE own.event_id = CAST(%(event_id)s AS uuid) AND own.destination = %(destination)s)"""

# The first conditions are those of the index outbox_event_deliveries_sync. A transaction's event ids ascend.
# A batch's events finish long after it has written their rows, so their states say whether they were overtaken.
_IS_EARLIER: Final = f"""
    m.type = kind.type AND coalesce(m.account, '') = %(account)s AND m.status <> 'FAILED'
    AND starts_with(m.type, 'sync.') AND m.destination = %(destination)s
    AND m.created_at <= {_OWN_CREATED_AT}
    AND (m.created_at < {_OWN_CREATED_AT} OR m.event_id < CAST(%(last_event_id)s AS uuid))
    AND (m.entity_type, m.entity_id) <> (%(kind)s, %(entity_id)s)
    AND NOT EXISTS (
        SELECT FROM outbox_event_remote_ids r
        WHERE r.entity_type = m.entity_type AND r.entity_id = m.entity_id AND r.destination = m.destination
            AND (r.sync_state ->> 'served_by' = %(attempt_id)s AND m.event_id < CAST(%(event_id)s AS uuid)
                OR CAST(r.sync_state ->> 'served_at' AS float8) < CAST(%(served_before)s AS float8))
            AND CAST(r.sync_state ->> 'served_sequence' AS bigint)
                >= (SELECT e.seq FROM outbox_events e WHERE e.id = m.event_id)
        OFFSET 0)"""

_LOOK_BACK_SECONDS: Final = 600
"""Bounds the search for the last arrival. A rejected row looks at the earlier changes far more often than this."""

_DISABLE_JIT_SQL: Final = "SELECT set_config('jit', 'off', true)"

LAST_ARRIVAL_SQL: Final = f"""
    SELECT CAST(extract(epoch FROM max(last.sent_at)) AS float8)
    FROM unnest(CAST(%(types)s AS text[])) AS kind (type) CROSS JOIN LATERAL (
        SELECT m.sent_at FROM outbox_event_deliveries m
        WHERE {_IS_EARLIER} AND m.sent_at > to_timestamp(CAST(%(since)s AS float8))
        ORDER BY m.sent_at DESC LIMIT 1) last"""

# An event that waits for another row does not count, because that row may be a dead letter, or the rejected row itself.
HAS_UNFINISHED_SQL: Final = f"""
    SELECT FROM unnest(CAST(%(types)s AS text[])) AS kind (type) CROSS JOIN LATERAL (
        SELECT m.id, m.event_id, m.destination, m.type, m.account, m.entity_type, m.entity_id, m.ordering_key, m.tags,
            m.status, m.hold_id, m.due_at, m.attempt_count, m.error_code, m.priority, (
                SELECT CAST(r.sync_state ->> 'rejected_at' AS float8) FROM outbox_event_remote_ids r
                WHERE r.entity_type = m.entity_type AND r.entity_id = m.entity_id AND r.destination = m.destination
                    AND (m.status = 'SENDING' OR r.sync_state -> 'rejected_sequence' IS NOT NULL)
                    AND CAST(r.sync_state ->> 'sequence' AS bigint)
                        >= (SELECT e.seq FROM outbox_events e WHERE e.id = m.event_id)
            ) AS rejected_at
        FROM outbox_event_deliveries m
        WHERE {_IS_EARLIER} AND m.sent_at IS NULL AND m.hold_id IS DISTINCT FROM 0
        ORDER BY m.sent_at DESC, m.created_at DESC OFFSET 0) m
    WHERE CASE
        WHEN m.rejected_at IS NOT NULL AND m.rejected_at >= CAST(%(rejected_before)s AS float8) THEN false
        WHEN m.status = 'SENDING' THEN true
        WHEN m.rejected_at IS NULL AND m.error_code = '{POSTPONED_CODE}' THEN false
        ELSE {build_pending_state_sql(EVENTS)} <> '{MessageState.BLOCKED}' AND NOT EXISTS ({BLOCKERS_SQL} OFFSET 0) END
    LIMIT 1"""


class Verdict(Enum):
    """The decision about a rejected row."""

    WAIT = auto()
    """An earlier change is unfinished."""
    RETRY = auto()
    """An earlier change has arrived since the rejection."""
    FINAL = auto()


class Judgement(NamedTuple):
    """A verdict, and the time at which the last earlier change arrived, or 0 if none has since the rejection."""

    verdict: Verdict
    arrived_at: float = 0


def judge_rejection(source: Source, store: Store, row: Row, state: SyncState, event_id: str) -> Judgement:
    """Compare a rejection with the account's earlier changes to rows of the same kind, or any kind for a deletion."""
    key, rejected_at = row.key, state.attempt.rejected_at or 0
    kinds = [key.kind] if row.exists else list(source.kinds)
    scope = {
        "types": encode_array([source.get_event_type(kind) for kind in kinds]),
        "account": key.account or "",
        "event_id": event_id,
        "last_event_id": event_id if row.exists and state.record.id else str(uuid.MAX),
        "attempt_id": state.attempt.id or "",
        "kind": key.kind,
        "entity_id": key.entity_id,
    }

    def has_unfinished(rejected_before: float) -> bool:
        times = {"rejected_before": str(rejected_before), "served_before": str(rejected_at)}
        return bool(store.query(HAS_UNFINISHED_SQL, **scope, **times, only_provider=""))

    def find_arrival(since: float) -> float:
        return store.query(LAST_ARRIVAL_SQL, **scope, since=str(since), served_before=str(since))[0][0] or 0

    store.query(_DISABLE_JIT_SQL)
    # An event that finishes between two queries must be seen by one of them, so arrivals are read last.
    if has_unfinished(math.inf):
        if has_unfinished(0):
            return Judgement(Verdict.WAIT)
        # Only rejected rows are left. One may yet succeed, if a change has arrived since its own rejection.
        if not find_arrival(rejected_at) and has_unfinished(find_arrival(rejected_at - _LOOK_BACK_SECONDS)):
            return Judgement(Verdict.WAIT)
    arrived_at = find_arrival(rejected_at)
    return Judgement(Verdict.RETRY if arrived_at else Verdict.FINAL, arrived_at)
