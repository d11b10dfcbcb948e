"""The outbox definition for event deliveries, with one row per event and destination."""

from __future__ import annotations

from typing import Final

from outbox_mail.events import related_entities, remote_ids
from outbox_mail.outbox.deliver.byte_budget import SMALL_MESSAGE_BYTES
from outbox_mail.outbox.records import EVENT_FAILED, FAILURE_ENTITY_TYPE, FailureEventSql, Outbox, RelatedSql

REPLAY_TAG: Final = "replay"
"""The tag on deliveries created by a replay."""

# Every earlier claim counts unless its worker recorded that it never called the destination, so a crash or an older
# worker can only cause a false alarm. A replayed or backfilled event may have had a delivery that no longer exists.
_MAY_BE_DUPLICATE: Final = f"""(m.claims - 1 > coalesce(m.unsent_claims, 0)
    OR m.tags && ARRAY['{REPLAY_TAG}', 'backfill']) AS may_be_duplicate"""

EVENTS: Final = Outbox(
    name="events",
    table="outbox_event_deliveries",
    attempts="outbox_event_attempts",
    archive="outbox_event_deliveries_archive",
    holds="outbox_event_holds",
    kind="type",
    claimed=("event_id", "destination", "ordering_seq"),
    claimed_expressions=(
        # A claim leaves large data in the database until the byte budget has room for it.
        f"""(SELECT json_build_object('version', e.version, 'entity_type', e.entity_type, 'entity_id', e.entity_id,
            'occurred_at', e.occurred_at, 'data_bytes', octet_length(e.data::text),
            'data', CASE WHEN octet_length(e.data::text) <= {SMALL_MESSAGE_BYTES} THEN e.data::text END)
          FROM outbox_events e WHERE e.id = m.event_id) AS event""",
        _MAY_BE_DUPLICATE,
        remote_ids.CLAIM_SQL,
    ),
    route="destination",
    blocks=True,
    table_prefixes=("outbox_event",),
    tracks_calls=True,
    replaced_remote_id_sql=remote_ids.REPLACEMENT_SQL,
    store_remote_ids=remote_ids.STORE_SQL,
    related=RelatedSql(
        has_related="m.has_related_entities IS TRUE",
        is_waiting=related_entities.IS_WAITING_SQL,
        claimed_expression=related_entities.CLAIM_SQL,
    ),
    failure_event=FailureEventSql(
        type=EVENT_FAILED,
        # Reporting the failure of a failure event could loop.
        condition=f"m.entity_type IS DISTINCT FROM '{FAILURE_ENTITY_TYPE}'",
        fields="'event_id', m.event_id, 'type', m.type, 'destination', m.destination",
        idempotency_key="(SELECT e.idempotency_key FROM outbox_events e WHERE e.id = m.event_id)",
    ),
    noun="event",
    command_prefix="outbox-mail events",
)
