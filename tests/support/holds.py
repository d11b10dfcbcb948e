"""Helpers for tests that end a hold and have no relay to publish its messages."""

from __future__ import annotations

from typing import Any

from psycopg import Connection

from outbox_mail.outbox.holds import parking
from outbox_mail.outbox.records import Outbox


def release_ended_holds(connection: Connection[Any], outbox: Outbox) -> int:
    """Free the messages that are parked under holds that have ended, and return their number. Throttles are skipped."""
    return connection.execute(
        f"""UPDATE {outbox.table} m SET hold_id = NULL
            WHERE m.hold_id = ANY (%s::bigint[])
                AND NOT EXISTS (SELECT FROM {outbox.holds} h WHERE h.id = m.hold_id AND h.kind = 'pace')""",
        [list(parking.find_backlogs(connection, outbox))],
    ).rowcount
