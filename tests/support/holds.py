"""Helpers for tests that create holds, or that end one and have no relay to publish its messages."""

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


def open_breakers(connection: Connection[Any], outbox: Outbox, providers: list[str]) -> None:
    """Give each provider a recent failure and an open circuit breaker, whose probe is due in an hour."""
    connection.execute(
        f"""INSERT INTO {outbox.holds} (scope, value, kind, reason, held_by, probe_seconds, probe_at)
            SELECT 'provider', unnest(%s::text[]), 'breaker', 'down', 'test', 3600, now() + interval '1 hour'""",
        [providers],
    )
    connection.execute(
        "INSERT INTO outbox_provider_records (channel, provider, failed_at) SELECT %s, unnest(%s::text[]), now()",
        [outbox.name, providers],
    )
