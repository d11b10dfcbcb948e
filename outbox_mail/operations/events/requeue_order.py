"""Finds the failed deliveries that a requeue would send out of order."""

from collections.abc import Sequence
from typing import Any, Final
from uuid import UUID

from psycopg import Connection

from outbox_mail.constants import REPLACED_CODE
from outbox_mail.events.outbox import EVENTS
from outbox_mail.outbox.status import Status

# The query looks up the latest delivered event once for each entity and destination. `|| ''` keeps a planner with
# outdated statistics from choosing a partial index on the status. A replacement that took an earlier place in line
# (`ordering_seq`) is meant to arrive before the events that it passed.
_OUT_OF_ORDER_SQL: Final = f"""
    SELECT failed.id
    FROM (SELECT d.destination, e.entity_type, e.entity_id, min(e.seq) AS first_seq,
            min(greatest(e.seq, d.ordering_seq)) AS first_place,
            array_agg(d.id) AS ids, array_agg(e.seq) AS seqs
        FROM {EVENTS.table} d JOIN outbox_events e ON e.id = d.event_id
        WHERE d.id = ANY (%s) AND d.status || '' = '{Status.FAILED}' AND d.error_code <> '{REPLACED_CODE}'
        GROUP BY 1, 2, 3) k
    CROSS JOIN LATERAL (
        SELECT e.seq FROM outbox_events e
        WHERE e.entity_type = k.entity_type AND e.entity_id = k.entity_id AND e.seq > k.first_seq AND EXISTS (
            SELECT FROM {EVENTS.table} d WHERE d.event_id = e.id AND d.destination = k.destination
                AND d.status || '' IN ('{Status.SENT}', '{Status.SENDING}') AND d.ordering_seq > k.first_place
            UNION ALL SELECT FROM {EVENTS.archive} a
            WHERE a.event_id = e.id AND a.destination = k.destination AND a.status = '{Status.SENT}'
                AND a.ordering_seq > k.first_place)
        ORDER BY e.seq DESC LIMIT 1) latest
    CROSS JOIN unnest(k.ids, k.seqs) AS failed(id, seq)
    WHERE failed.seq < latest.seq"""


def find_out_of_order_deliveries(connection: Connection[Any], ids: Sequence[UUID]) -> set[UUID]:
    """Return those of ``ids`` that are FAILED and whose destination has received a later event of the same entity."""
    return {id_ for (id_,) in connection.execute(_OUT_OF_ORDER_SQL, [list(ids)])}
