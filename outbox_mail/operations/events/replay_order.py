"""The order of a replay, in which a replacement keeps the place in line that it had at the destination."""

from collections.abc import Mapping, Sequence
from itertools import groupby
from operator import itemgetter
from typing import Any, Final
from uuid import UUID

from psycopg import Connection

from outbox_mail.constants import REPLACED_CODE
from outbox_mail.events.outbox import EVENTS
from outbox_mail.outbox.records import format_uuid_array
from outbox_mail.outbox.status import Status

_DELIVERIES_SQL: Final = f"""
    SELECT d.ordering_seq, d.error_code FROM {EVENTS.table} d
    WHERE d.event_id = e.id AND d.destination || '' = %(destination)s
    UNION ALL SELECT a.ordering_seq, a.error_code FROM {EVENTS.archive} a
    WHERE a.event_id = e.id AND a.destination = %(destination)s"""

STORED_PLACE_SQL: Final = f"(SELECT min(d.ordering_seq) FROM ({_DELIVERIES_SQL}) d)"
"""The place in line that the event ``e`` had at the destination, or NULL if no delivery records it."""

PLACE_SQL: Final = f"coalesce({STORED_PLACE_SQL}, e.seq)"

_ENTITIES_SQL: Final = "SELECT DISTINCT entity_type, entity_id FROM outbox_events WHERE id = ANY (%(ids)s::uuid[])"

# Each replacement, with the events that it passed and itself. The deliveries that it replaced may have been removed.
# An event that ``retries`` has moved ahead of it, or moved back, was not replaced.
_REPLACEMENTS_SQL: Final = f"""
    SELECT e.id, min(passed.position), array_agg(passed.id) FILTER (
        WHERE passed.id <> e.id AND (passed.seq = d.ordering_seq OR passed.type = ANY (e.replaced_types))
            AND NOT EXISTS (
                SELECT FROM (SELECT passed.id) e CROSS JOIN LATERAL ({_DELIVERIES_SQL}) moved
                WHERE moved.error_code IS DISTINCT FROM '{REPLACED_CODE}'
                    AND moved.ordering_seq NOT BETWEEN d.ordering_seq AND passed.seq))
    FROM ({_ENTITIES_SQL}) k
    CROSS JOIN LATERAL (
        SELECT e.id, e.seq, e.replaced_types FROM outbox_events e
        WHERE e.entity_type = k.entity_type AND e.entity_id = k.entity_id
            AND coalesce(e.replaced_types, e.retried_types) IS NOT NULL OFFSET 0) e
    CROSS JOIN LATERAL ({_DELIVERIES_SQL} LIMIT 1) d
    CROSS JOIN LATERAL (
        SELECT p.id, p.seq, p.type, p.position FROM outbox_events p
        WHERE p.entity_type = k.entity_type AND p.entity_id = k.entity_id AND p.seq BETWEEN d.ordering_seq AND e.seq
            AND d.error_code IS DISTINCT FROM '{REPLACED_CODE}' OFFSET 0) passed
    GROUP BY e.id"""

# All events of the selected entities, last in line first. `|| ''` keeps a planner with outdated statistics from
# choosing the partial index on the destination, which it would scan once per event.
_HISTORY_SQL: Final = f"""
    SELECT k.entity_type, k.entity_id, e.id, EXISTS (
        SELECT FROM {EVENTS.table} d WHERE d.event_id = e.id AND d.destination = %(destination)s
            AND d.status || '' IN ('{Status.SENT}', '{Status.SENDING}')
        UNION ALL SELECT FROM {EVENTS.archive} a
        WHERE a.event_id = e.id AND a.destination = %(destination)s AND a.status = '{Status.SENT}')
    FROM ({_ENTITIES_SQL}) k CROSS JOIN LATERAL (
        SELECT e.id, e.seq FROM outbox_events e
        WHERE e.entity_type = k.entity_type AND e.entity_id = k.entity_id ORDER BY e.seq) e
    ORDER BY k.entity_type, k.entity_id, {PLACE_SQL} DESC, e.seq DESC"""


def sort_for_replay(connection: Connection[Any], destination: str, positions: Mapping[UUID, int]) -> list[UUID]:
    """Return the events in the order in which to queue them, without those whose place a replacement took.

    ``positions`` has the ``position`` of each selected event.
    """
    keys = {id_: (position, 1) for id_, position in positions.items()}
    parameters = {"destination": destination, "ids": format_uuid_array(positions)}
    for id_, first_position, replaced_ids in connection.execute(_REPLACEMENTS_SQL, parameters):
        if id_ in keys:
            keys[id_] = (first_position, 0)
        for replaced_id in replaced_ids or ():
            keys.pop(replaced_id, None)
    return sorted(keys, key=keys.__getitem__)


def count_out_of_order_events(connection: Connection[Any], destination: str, ids: Sequence[UUID]) -> int:
    """Count the replayed events that would arrive after an event that follows them in their entity's line.

    A previously delivered event is not counted if all the following events are replayed with it.
    """
    rows = connection.execute(_HISTORY_SQL, {"destination": destination, "ids": format_uuid_array(ids)})
    selected = set(ids)
    count = 0
    for _, history in groupby(rows, key=itemgetter(0, 1)):
        later_sent = later_not_repeated = False
        for *_, id_, sent in history:
            is_overtaken = later_not_repeated if sent else later_sent
            if id_ in selected and is_overtaken:
                count += 1
            if sent:
                later_sent = True
                if id_ not in selected:
                    later_not_repeated = True
    return count
