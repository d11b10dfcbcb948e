"""Retry pending deliveries immediately instead of waiting for their next attempt."""

from collections.abc import Sequence
from functools import partial
from typing import Any, Final
from uuid import UUID

from psycopg import Connection

from outbox_mail.constants import REPLACED_CODE
from outbox_mail.events.outbox import EVENTS, REPLAY_TAG
from outbox_mail.operations.messages.action_registry import ActionCondition, MessageAction, format_rows
from outbox_mail.outbox.records import MAX_HISTORY_TEXT_CHARS, Outbox, format_uuid_array
from outbox_mail.outbox.status import Status
from outbox_mail.outbox.write.insert import NOTIFY_SQL

RETRY_NAME: Final = "retry"

# A replay spaces its deliveries by their due times, and must keep its rate.
_IS_WAITING: Final = f"m.due_at > now() AND (m.claims > 0 OR ('{REPLAY_TAG}' = ANY (m.tags)) IS NOT TRUE)"

# The calls that made the delivery wait for a deadline, including those of the deliveries whose wait it inherited by
# replacing them. A worker records this only as a note at the end of the call's text, so a truncated text counts too.
_UNFINISHED_CALLS: Final = f"""
    SELECT (entry ->> 'at')::timestamptz AS ended_at, d.lease_seconds
    FROM (
        SELECT m.history, m.lease_seconds
        UNION ALL
        SELECT r.history, r.lease_seconds FROM {EVENTS.table} r
        WHERE r.ordering_key = m.ordering_key AND r.status = '{Status.FAILED}'
            AND r.error_code || '' = '{REPLACED_CODE}' AND r.due_at > now()) d
    CROSS JOIN jsonb_array_elements(d.history) entry
    WHERE strpos(entry ->> 'text', 'may still be running') > 0 OR length(entry ->> 'text') >= {MAX_HISTORY_TEXT_CHARS}
"""

# A destination's own deadline is not stored, but its lease is, and is always longer.
# Clearing published_at makes the relay publish the delivery instead of waiting for its countdown task.
_RETRY: Final = f"""
    UPDATE {EVENTS.table} m SET published_at = NULL, due_at = least(m.due_at, greatest(now(), (
        SELECT max(c.ended_at + make_interval(secs => coalesce(c.lease_seconds, %(deadline_seconds)s)))
        FROM ({_UNFINISHED_CALLS}) c)))
    WHERE m.id = %(id)s AND m.status = '{Status.PENDING}' AND {_IS_WAITING}"""

_COUNT_KEPT_WAITS: Final = f"""
    SELECT count(*), ceil(extract(epoch FROM max(m.due_at) - now()))::int FROM {EVENTS.table} m
    WHERE m.id = ANY (%s::uuid[]) AND m.due_at > now() AND EXISTS ({_UNFINISHED_CALLS})"""


def build_retry_action(send_deadline_seconds: float) -> MessageAction:
    """Return the action that ends a delivery's backoff, but not its wait for a call that may still be running.

    The delivery keeps its attempt count, and still waits for holds, rate limits and earlier events. The action is not
    in ``ACTIONS``, because it has no command of its own.
    """
    return MessageAction(
        RETRY_NAME,
        "retried",
        Status.PENDING,
        partial(_retry_delivery, deadline_seconds=send_deadline_seconds),
        channels=(EVENTS.name,),
        resumes_delivery=True,
        condition=ActionCondition(_IS_WAITING, "that are waiting for their next attempt"),
    )


def describe_kept_waits(connection: Connection[Any], ids: Sequence[UUID]) -> str:
    """Return a warning about the retried deliveries that are not due yet, or an empty string."""
    [(count, seconds)] = connection.execute(_COUNT_KEPT_WAITS, [format_uuid_array(ids)]).fetchall()
    if not count:
        return ""
    return f"{format_rows(EVENTS, count)} will wait up to {seconds} s, because an earlier request may still be running."


def _retry_delivery(
    connection: Connection[Any], _outbox: Outbox, id_: UUID, *, deadline_seconds: float, **_options: str
) -> bool:
    is_retried = connection.execute(_RETRY, {"id": id_, "deadline_seconds": deadline_seconds}).rowcount == 1
    if is_retried:
        connection.execute(NOTIFY_SQL)
    return is_retried
