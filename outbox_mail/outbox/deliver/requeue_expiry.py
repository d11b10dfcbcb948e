"""Determines whether an operator's requeue has overridden the expiry time of a message's template."""

from __future__ import annotations

from typing import Any
from uuid import UUID

from psycopg import Connection

from outbox_mail.outbox.records import Outbox
from outbox_mail.outbox.transitions import NEVER_EXPIRES


def was_requeued_before_expiry(connection: Connection[Any], outbox: Outbox, id_: UUID, expiry_seconds: float) -> bool:
    """Return whether the message was last requeued before ``expiry_seconds`` had passed, so that they still apply.

    The process that requeues a message may not have the templates, so it always sets ``expires_at`` to
    ``NEVER_EXPIRES``. The worker, which has them, reads the time of the requeue from the audit log.
    """
    # OFFSET 0 makes the planner use the index on message_ids.
    found = connection.execute(
        f"""SELECT FROM {outbox.table} m
            WHERE m.id = %(id)s AND m.expires_at = '{NEVER_EXPIRES}'
              AND greatest(m.created_at, m.send_at) + make_interval(secs => %(expiry_seconds)s) > (
                SELECT max(j.noted_at)
                FROM (SELECT action, noted_at FROM outbox_journal WHERE message_ids && ARRAY[m.id] OFFSET 0) j
                WHERE j.action = 'requeue')""",
        {"id": id_, "expiry_seconds": expiry_seconds},
    )
    return found.rowcount == 1
