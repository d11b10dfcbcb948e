"""Lists the work that a ``Sync``'s workers have not finished."""

from typing import Any

import psycopg

# One statement reads both, so a change cannot be missed while it becomes an event.
_UNSENT_SQL = """
    SELECT concat_ws(' ', e.entity_type, d.error_code)
    FROM outbox_events e LEFT JOIN outbox_event_deliveries d ON d.event_id = e.id
    WHERE e.routed_at IS NULL OR d.status <> 'SENT' AND d.error_code IS DISTINCT FROM 'replaced'
    UNION ALL SELECT DISTINCT ON (kind, value) kind || ' undrained' FROM outbox_sync_changes"""


def list_unsent(connection: psycopg.Connection[Any]) -> list[str]:
    """Return "ENTITY_TYPE [ERROR_CODE]" for each event that is neither sent nor replaced, and "KIND undrained"."""
    return sorted(each for (each,) in connection.execute(_UNSENT_SQL))
