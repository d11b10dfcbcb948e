"""Finds the deliveries that are called again and again without using an attempt, and so never become dead letters."""

from typing import Any, Final, NamedTuple
from uuid import UUID

from psycopg import Connection
from psycopg.rows import class_row

from outbox_mail.constants import MAX_COUNTED_ROWS, POSTPONED_CODE
from outbox_mail.events.outbox import EVENTS
from outbox_mail.outbox.limits.throttled_calls import OUT_OF_TIME_PREFIX
from outbox_mail.outbox.status import Status

MIN_CALLS: Final = 5
"""The number of calls after which a delivery that is postponed or runs out of time counts as stalled."""

# A call that runs out of time is SENDING for most of each cycle, and the row keeps the previous call's error meanwhile.
_STALLED_SQL: Final = f"""
    SELECT DISTINCT ON (is_postponed) m.error_code = '{POSTPONED_CODE}' AS is_postponed,
        count(*) OVER (PARTITION BY m.error_code = '{POSTPONED_CODE}') AS delivery_count,
        m.event_id, m.entity_type || ':' || m.entity_id AS entity, m.error_message AS error, m.calls
    FROM (
        SELECT m.event_id, m.entity_type, m.entity_id, m.error_code, m.error_message, m.created_at,
            m.claims - coalesce(m.unsent_claims, 0) AS calls
        FROM {EVENTS.table} m WHERE m.destination = %s AND m.status <> '{Status.FAILED}' AND m.sent_at IS NULL
        ORDER BY m.created_at LIMIT {MAX_COUNTED_ROWS}) m
    WHERE m.calls >= {MIN_CALLS}
        AND (m.error_code = '{POSTPONED_CODE}' OR starts_with(m.error_message, '{OUT_OF_TIME_PREFIX}'))
    ORDER BY is_postponed, m.created_at"""


class StalledDeliveries(NamedTuple):
    """The deliveries of one destination that are stalled for the same cause. The oldest stands for all of them."""

    is_postponed: bool
    """Whether the function postponed them at their last call. Otherwise, they ran out of time under a rate limit."""
    delivery_count: int
    event_id: UUID
    entity: str
    """The entity, as a stored ``type:id``."""
    error: str
    calls: int
    """The number of calls so far. Only the history, which some roles cannot read, says how the earlier ones ended."""


def find_stalled_deliveries(connection: Connection[Any], destination: str) -> list[StalledDeliveries]:
    """Return an entry for each cause that stalls any of the destination's 100,000 oldest waiting deliveries."""
    with connection.cursor(row_factory=class_row(StalledDeliveries)) as cursor:
        return cursor.execute(_STALLED_SQL, [destination]).fetchall()
