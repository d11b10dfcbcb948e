"""Recognise a FAILED email that a resend has replaced with a copy.

The resend discards the original, and its audit log entry names the original and then the copy. The entry outlives
both. An operator who requeues the original all the same ends the replacement.
"""

from collections.abc import Sequence
from typing import Any, Final
from uuid import UUID

from psycopg import Connection

from outbox_mail.mail.outbox import MAIL
from outbox_mail.outbox.status import Status

_IS_DISCARDED: Final = f"(m.status = '{Status.FAILED}' AND m.error_code = 'discarded')"

IS_NOT_REPLACED: Final = f"""(NOT {_IS_DISCARDED}
    OR (m.id IN (SELECT j.message_ids[1] FROM outbox_journal j WHERE j.action = 'resend')) IS NOT TRUE)"""
"""A condition for any number of emails. It reads the audit log once, and only if one of them is discarded."""

# OFFSET 0 makes the planner use the index on message_ids. An archived original cannot be discarded.
_REPLACEMENTS_SQL: Final = f"""
    SELECT j.message_ids[1], j.message_ids[2]
    FROM (SELECT id, action, message_ids FROM outbox_journal WHERE message_ids && %(ids)s::uuid[] OFFSET 0) j
    WHERE j.action = 'resend' AND j.message_ids[1] = ANY (%(ids)s::uuid[]) AND NOT EXISTS (
        SELECT FROM {MAIL.table} m WHERE m.id = j.message_ids[1] AND NOT {_IS_DISCARDED})
    ORDER BY j.id"""


def find_replacements(connection: Connection[Any], failed_ids: Sequence[UUID]) -> dict[UUID, UUID]:
    """Return the id of the copy for each of a few FAILED emails that has been replaced."""
    return dict(connection.execute(_REPLACEMENTS_SQL, {"ids": list(failed_ids)}).fetchall())


def count_replaced_emails(connection: Connection[Any], ids: Sequence[UUID]) -> int:
    """Count the emails that have been replaced, among any number of ids."""
    query = f"SELECT count(*) FROM {MAIL.table} m WHERE m.id = ANY (%s) AND NOT {IS_NOT_REPLACED}"
    [(count,)] = connection.execute(query, [list(ids)]).fetchall()
    return int(count)
