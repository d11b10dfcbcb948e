"""The SQL that makes a delivery wait for the entities that ``emit(after=...)`` names.

An event waits only for events with a lower ``position``, as it does within its own entity. Cycles are therefore
impossible, and a producer stores only the names of the entities, without reading or locking anything.

Each query reads the delivery aliased as ``m``.
"""

from __future__ import annotations

from typing import Final

from outbox_mail.outbox.status import Status

ENTITY_TYPE_SQL: Final = "split_part(related.entity, ':', 1)"
ENTITY_ID_SQL: Final = "substr(related.entity, strpos(related.entity, ':') + 1)"

# The conditions on the blocker match the partial index on the ordering key.
BLOCKERS_SQL: Final = f"""
    SELECT related.entity, blocker.event_id, blocker.status
    FROM outbox_events own CROSS JOIN unnest(own.related_entities) AS related (entity)
    CROSS JOIN LATERAL (
        SELECT b.event_id, b.status FROM outbox_event_deliveries b
        WHERE b.ordering_key = left(m.destination || ':' || related.entity, 255) AND b.ordering_key IS NOT NULL
            AND (b.status IN ('{Status.PENDING}', '{Status.SENDING}') OR b.status = '{Status.FAILED}' AND b.blocks)
        ORDER BY b.ordering_seq LIMIT 1) blocker
    WHERE own.id = m.event_id
        AND (SELECT earlier.position FROM outbox_events earlier WHERE earlier.id = blocker.event_id) < own.position"""
"""A query for the first unfinished delivery of each related entity, if its event is older than that of ``m``."""

AWAITING_BACKFILL_SQL: Final = f"""
    SELECT related.entity FROM outbox_events own CROSS JOIN unnest(own.related_entities) AS related (entity)
    WHERE own.id = m.event_id AND EXISTS (
        SELECT FROM outbox_event_routes r WHERE r.destination = m.destination AND r.backfill_cursor IS NOT NULL
            AND ({ENTITY_TYPE_SQL}, {ENTITY_ID_SQL})
                >= (r.backfill_cursor ->> 0, r.backfill_cursor ->> 1) OFFSET 0)"""
"""A query for the related entities that the destination's backfill has not passed, and so may lack deliveries."""

IS_WAITING_SQL: Final = f"""CASE WHEN m.has_related_entities
    THEN EXISTS ({BLOCKERS_SQL} OFFSET 0) OR EXISTS ({AWAITING_BACKFILL_SQL} OFFSET 0) ELSE false END"""
"""The condition that ``m`` must still wait for a related entity."""

CLAIM_SQL: Final = f"""CASE WHEN m.has_related_entities THEN (
    SELECT json_agg(json_build_array(related.entity, (
        SELECT json_build_object(
            'id', json_build_array(r.remote_id, r.first_seq, r.url_hash, r.stale, r.revision),
            'awaits_this_event', r.stale AND own.position <= (
                SELECT creating.position FROM outbox_events creating
                WHERE (creating.entity_type, creating.entity_id, creating.seq)
                    = (r.entity_type, r.entity_id, coalesce(r.first_seq, 1))))
        FROM outbox_event_remote_ids r
        WHERE (r.entity_type, r.entity_id, r.destination) = ({ENTITY_TYPE_SQL}, {ENTITY_ID_SQL}, m.destination))))
    FROM outbox_events own CROSS JOIN unnest(own.related_entities) AS related (entity)
    WHERE own.id = m.event_id) END AS related_ids"""
"""The claim's expression for a JSON array that pairs each related entity with its stored remote id, or with null."""
