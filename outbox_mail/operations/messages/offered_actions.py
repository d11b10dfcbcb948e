"""Find the actions that a page should offer, by the conditions that the actions themselves check."""

from collections.abc import Sequence
from typing import Any
from uuid import UUID

from psycopg import Connection

from outbox_mail.operations.messages.action_registry import DISCARDED, REQUEUE, MessageAction
from outbox_mail.operations.messages.eligibility import build_eligibility_sql
from outbox_mail.operations.messages.replaced_emails import find_replacements
from outbox_mail.outbox.records import Outbox


def find_offered_actions(
    connection: Connection[Any], outbox: Outbox, actions: Sequence[MessageAction], ids: Sequence[UUID]
) -> dict[UUID, list[MessageAction]]:
    """Return the actions that would change each of a page's messages. An archived message has none."""
    conditions = ", ".join(build_eligibility_sql(action, None) for action in actions)
    rows = connection.execute(
        f"SELECT m.id, m.status, m.error_code, ARRAY[{conditions}] FROM {outbox.table} m WHERE m.id = ANY (%s)",
        [list(ids)],
    ).fetchall()
    offered: dict[UUID, list[MessageAction]] = {id_: [] for id_ in ids}
    for id_, status, code, eligibility in rows:
        for action, is_eligible in zip(actions, eligibility, strict=True):
            if is_eligible and action.applies_to(status, code):
                offered[id_].append(action)
    if discarded := [id_ for id_, _, code, _ in rows if code == DISCARDED]:
        for id_ in find_replacements(connection, discarded):
            offered[id_] = [action for action in offered[id_] if action is not REQUEUE]
    return offered
