"""Marks a claimed message as at-most-once if its claim did not."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from psycopg import Connection

from outbox_mail.errors import DeliveryError, ErrorClass
from outbox_mail.outbox.deliver.claimed_row import ClaimedMessage
from outbox_mail.outbox.records import Outbox
from outbox_mail.outbox.status import Status


def mark_at_most_once(connection: Connection[Any], outbox: Outbox, message: ClaimedMessage) -> ClaimedMessage:
    """Set the row's ``at_most_once`` column, which the reaper reads, and return the updated message.

    The claim sets the column from a cached list of kinds, which may not include a template that was just deployed.
    Raises ``DeliveryError`` if the worker no longer holds the claim, because another worker may then send the message.
    It also does so if the row is locked.
    """
    updated = connection.execute(
        f"""UPDATE {outbox.table} SET at_most_once = true
            WHERE id = (SELECT id FROM {outbox.table} WHERE id = %s FOR UPDATE SKIP LOCKED)
                AND claims = %s AND status = '{Status.SENDING}'""",
        [message.id, message.claims],
    )
    if not updated.rowcount:
        raise DeliveryError(
            "late",
            "the worker's lease ran out before sending. The message will be retried",
            error_class=ErrorClass.UNAVAILABLE,
        )
    return replace(message, at_most_once=True)
