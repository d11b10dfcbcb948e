"""Makes time pass for the outbox by moving its timestamps into the past."""

from collections.abc import Collection
from typing import Any, Final

from psycopg import Connection

from outbox_mail.events.outbox import EVENTS
from outbox_mail.mail.outbox import MAIL
from tests.support.circuits import age_failures

_LIST_TIMESTAMPS: Final = """
    SELECT c.relname, array_agg(a.attname::text) FROM pg_class c JOIN pg_attribute a ON a.attrelid = c.oid
    WHERE c.relkind = 'r' AND a.atttypid = 'timestamptz'::regtype
        AND c.relnamespace = (SELECT relnamespace FROM pg_class WHERE oid = 'email_messages'::regclass)
        AND c.relname NOT IN ('outbox_minutes', 'outbox_processes')
    GROUP BY 1"""
# An UPDATE could collide with a row that it has not moved yet. The sort deletes every row before the first insert.
_MOVE_MINUTES: Final = """
    WITH old AS (DELETE FROM outbox_minutes RETURNING *)
    INSERT INTO outbox_minutes
    SELECT (jsonb_populate_record(old::outbox_minutes, jsonb_build_object('at', at - make_interval(mins => %s)))).*
    FROM old ORDER BY at"""


def age_outbox(connection: Connection[Any], minutes: int, *, running: Collection[str]) -> None:
    """Make every row older, except the heartbeats of the kinds of process that are ``running``."""
    interval = f"interval '{minutes} min'"
    with connection.transaction():
        for table, columns in connection.execute(_LIST_TIMESTAMPS).fetchall():
            moved = ", ".join(f"{column} = {column} - {interval}" for column in columns)
            connection.execute(f"UPDATE {table} SET {moved}")
        connection.execute(_MOVE_MINUTES, [minutes])
        connection.execute(
            f"UPDATE outbox_processes SET progress_at = progress_at - {interval} WHERE kind <> ALL (%s)",
            [list(running)],
        )
        # Each call also moves the provider records of both channels, which must move only once.
        age_failures(connection, MAIL, 60 * minutes)
        records = connection.execute("SELECT state::text, channel, provider FROM outbox_provider_records").fetchall()
        age_failures(connection, EVENTS, 60 * minutes)
        connection.cursor().executemany(
            "UPDATE outbox_provider_records SET state = %s WHERE channel = %s AND provider = %s", records
        )
