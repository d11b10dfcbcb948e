"""The state in which operators see a message: its stored status, refined by its error code, holds and feedback.

Django's admin imports this module, and may have only psycopg2.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, Final
from uuid import UUID

from outbox_mail.constants import ORDERING_HOLD_ID, PARTLY_SENT_CODE
from outbox_mail.mail.feedback.model import FeedbackKind, combine_kinds
from outbox_mail.operations.feedback.delivery_state import read_delivery_states
from outbox_mail.outbox.claim_conditions import build_hold_is_active_sql, build_hold_matches_sql
from outbox_mail.outbox.message_state import DISMISSED_STATES as DISMISSED_STATES
from outbox_mail.outbox.message_state import MessageState as MessageState
from outbox_mail.outbox.message_state import Tone as Tone
from outbox_mail.outbox.records import Outbox
from outbox_mail.outbox.status import Status

if TYPE_CHECKING:
    from psycopg import Connection, Cursor


_FEEDBACK_STATES: Final[Mapping[FeedbackKind | None, MessageState]] = {
    FeedbackKind.SOFT_BOUNCE: MessageState.SOFT_BOUNCED,
    FeedbackKind.DROPPED: MessageState.DROPPED,
    FeedbackKind.HARD_BOUNCE: MessageState.BOUNCED,
    FeedbackKind.COMPLAINT: MessageState.COMPLAINED,
}


def derive_state(status: str, error_code: str | None, feedback: Iterable[FeedbackKind] = ()) -> MessageState:
    """Return the state that follows from a status, an error code and the delivery state of each recipient.

    The recipient with the worst outcome decides. A PENDING message is ``WAITING``, because only
    ``fetch_message_states()`` can tell why it waits.
    """
    if status == Status.FAILED:
        return DISMISSED_STATES.get(error_code or "", MessageState.FAILED)
    if status != Status.SENT:
        return MessageState.SENDING if status == Status.SENDING else MessageState.WAITING
    if worst := combine_kinds(kind for kind in feedback if kind in _FEEDBACK_STATES):
        return _FEEDBACK_STATES[worst]
    return MessageState.PARTLY_SENT if error_code == PARTLY_SENT_CODE else MessageState.SENT


def fetch_message_states(
    connection: Connection[Any], outbox: Outbox, rows: Iterable[Mapping[str, Any]]
) -> dict[UUID, MessageState]:
    """Return the state of each live or archived message by id. A row needs ``id``, ``status`` and ``error_code``.

    If the database role cannot read feedback, an email that bounced is ``SENT``.
    """
    from outbox_mail.operations.row_loading import open_dict_cursor  # noqa: PLC0415 - requires psycopg 3

    with open_dict_cursor(connection) as cursor:
        return read_message_states(cursor, outbox, rows)


def read_message_states(
    cursor: Cursor[dict[str, Any]], outbox: Outbox, rows: Iterable[Mapping[str, Any]]
) -> dict[UUID, MessageState]:
    """Like ``fetch_message_states()``, but with a cursor. Django's admin may pass one from psycopg2."""
    by_id = {row["id"]: row for row in rows}
    sent = [id_ for id_, row in by_id.items() if row["status"] == Status.SENT]
    feedback = read_delivery_states(cursor, sent) if sent and outbox.receives_feedback else {}
    states = {
        id_: derive_state(row["status"], row["error_code"], (each.kind for each in feedback.get(id_, ())))
        for id_, row in by_id.items()
    }
    if pending := [id_ for id_, row in by_id.items() if row["status"] == Status.PENDING]:
        found = cursor.execute(_build_pending_states_sql(outbox), {"ids": pending, "only_provider": None})
        states |= {row["id"]: MessageState(row["state"]) for row in found}
    return states


def fetch_current_hold(
    cursor: Cursor[dict[str, Any]], row: Mapping[str, Any], outbox: Outbox
) -> Mapping[str, Any] | None:
    """Return the hold that a PENDING message waits for, even if the relay has not yet linked the two."""
    return cursor.execute(
        f"""SELECT h.id, h.scope, h.value, h.reason, h.held_by, h.created_at, h.starts_at, h.until
            FROM {outbox.holds} h, {outbox.table} m
            WHERE m.id = %(id)s
                AND (h.id = m.hold_id AND {build_hold_is_active_sql("h")} OR {build_hold_matches_sql(outbox)})
            ORDER BY h.kind IN ('pause', 'maintenance') DESC, h.id LIMIT 1""",
        {"id": row["id"], "only_provider": None},
    ).fetchone()


def _build_pending_states_sql(outbox: Outbox) -> str:
    # A pause applies from its start, but the relay links a message to it only when the message is due.
    return f"""SELECT m.id, CASE
            WHEN holds.kinds && '{{pause,maintenance}}' THEN '{MessageState.PAUSED}'
            WHEN 'breaker' = ANY (holds.kinds) THEN '{MessageState.HELD}'
            WHEN m.hold_id = {ORDERING_HOLD_ID} THEN '{MessageState.BLOCKED}'
            WHEN 'pace' = ANY (holds.kinds) THEN '{MessageState.THROTTLED}'
            WHEN m.attempt_count > 0 THEN '{MessageState.RETRYING}'
            WHEN m.due_at > now() AND m.error_code IS NULL THEN '{MessageState.SCHEDULED}'
            ELSE '{MessageState.WAITING}' END AS state
        FROM {outbox.table} m, LATERAL (
            SELECT array_agg(h.kind) AS kinds FROM {outbox.holds} h
            WHERE h.id = m.hold_id AND (h.kind = 'pace' OR {build_hold_is_active_sql("h")})
                OR {build_hold_matches_sql(outbox)}) holds
        WHERE m.id = ANY (%(ids)s)"""
