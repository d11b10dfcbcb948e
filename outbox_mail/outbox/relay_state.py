"""The one row that all relays share: whether they sleep, and the mark that they left in the broker."""

from __future__ import annotations

from typing import Any

from psycopg import Connection

from outbox_mail.constants import SEEN_MARK
from outbox_mail.outbox.db.locks import AdvisoryLock


def set_asleep(connection: Connection[Any], *, asleep: bool) -> bool:
    """From the commit on, producers ring the doorbell, or don't. True: it was not so before. Writes only then."""
    # Without the look beforehand the row would be locked each time: a commit that waits for the disk.
    changed = connection.execute(
        """INSERT INTO outbox_relay_state AS s (id, asleep)
            SELECT 1, %(asleep)s WHERE NOT EXISTS (SELECT FROM outbox_relay_state WHERE asleep = %(asleep)s)
            ON CONFLICT (id) DO UPDATE SET asleep = excluded.asleep WHERE s.asleep <> excluded.asleep""",
        {"asleep": asleep},
    )
    return changed.rowcount == 1


def broker_mark(connection: Connection[Any]) -> str | None:
    """The mark that the broker should hold; None before the first start."""
    row = connection.execute("SELECT broker_mark FROM outbox_relay_state").fetchone()
    return row[0] if row else None


def lock_for_repair(connection: Connection[Any]) -> None:
    """Wait until every round under way has ended, and keep new ones out until the caller's transaction ends.

    Raises ``psycopg.errors.LockNotAvailable`` after the session's ``lock_timeout``.
    """
    connection.execute(f"SELECT pg_advisory_xact_lock({AdvisoryLock.REPAIR})")


def remember_mark(connection: Connection[Any], mark: str) -> None:
    """The broker has a new mark, and nobody has reported it yet. Call it after ``lock_for_repair``."""
    connection.execute(
        """INSERT INTO outbox_relay_state (id, broker_mark) VALUES (1, %s)
            ON CONFLICT (id) DO UPDATE SET broker_mark = excluded.broker_mark""",
        [mark],
    )
    connection.execute(f"UPDATE outbox_processes SET details = details - '{SEEN_MARK}' WHERE details ? '{SEEN_MARK}'")
