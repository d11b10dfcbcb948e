"""Release the messages that were waiting for a hold.

If the command is interrupted between two batches, the relay releases the remaining messages.
"""

import time
from typing import Any, Final

from psycopg import Connection

from outbox_mail.errors import OutboxMailError
from outbox_mail.mail.outbox import MAIL
from outbox_mail.outbox.records import Outbox
from outbox_mail.outbox.status import Status
from outbox_mail.text import format_quantity

FREE_BATCH_SIZE: Final = 1000
_LOCKED_ROWS_SECONDS: Final = 10.0


def release_messages_from_hold(connection: Connection[Any], hold_id: int, outbox: Outbox = MAIL) -> int:
    """Release all messages that are waiting for the given hold, in batches, and return how many were released."""
    freed = 0
    deadline = time.monotonic() + _LOCKED_ROWS_SECONDS
    while True:
        batch = connection.execute(
            f"""UPDATE {outbox.table} m SET hold_id = NULL
                FROM (SELECT id FROM {outbox.table} WHERE hold_id = %(id)s AND hold_id IS NOT NULL
                    LIMIT {FREE_BATCH_SIZE} FOR UPDATE SKIP LOCKED) parked
                WHERE m.id = parked.id AND m.status = '{Status.PENDING}'""",
            {"id": hold_id},
        ).rowcount
        freed += batch
        if batch:
            deadline = time.monotonic() + _LOCKED_ROWS_SECONDS
            continue
        remaining = connection.execute(
            f"SELECT FROM {outbox.table} WHERE hold_id = %(id)s AND hold_id IS NOT NULL LIMIT 1", {"id": hold_id}
        ).fetchone()
        if remaining is None:
            return freed
        if time.monotonic() > deadline:
            raise OutboxMailError(
                f"hold: released {format_quantity(freed, 'message')}, but the rest are locked by a long-running "
                "transaction. Run outbox-mail doctor to find it, then resume again"
            )
        time.sleep(0.05)
