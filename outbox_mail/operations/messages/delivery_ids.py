"""Translate the event ids that ``emit`` returns into the ids of their deliveries."""

from collections.abc import Sequence
from typing import Any, NamedTuple
from uuid import UUID

from psycopg import Connection
from psycopg.rows import args_row

from outbox_mail.errors import RefusedError, UsageError
from outbox_mail.events.outbox import EVENTS
from outbox_mail.operations.messages.action_registry import DISMISSED_CODES, MessageAction
from outbox_mail.outbox.status import Status


class _Delivery(NamedTuple):
    id: UUID
    destination: str
    status: str
    error_code: str | None
    blocks: bool


def resolve_delivery_ids(
    connection: Connection[Any], action: MessageAction, ids: Sequence[UUID], destination: str | None = None
) -> list[UUID]:
    """Replace each event id with the ids of the deliveries that the action applies to. Other ids are unchanged.

    If the action applies to none of an event's deliveries, ineligible ones are returned, so that the action reports
    why. ``destination`` limits the result to one destination. Raises ``RefusedError`` if an event has no delivery, and
    ``UsageError`` if skipping it would cancel several pending deliveries.
    """
    resolved = []
    with connection.cursor(row_factory=args_row(_Delivery)) as cursor:
        for id_ in ids:
            deliveries = cursor.execute(
                f"""SELECT id, destination, status, error_code, blocks FROM {EVENTS.table}
                    WHERE event_id = %(id)s OR id = %(id)s ORDER BY destination""",
                {"id": id_},
            ).fetchall()
            matching = [item for item in deliveries if destination is None or item.destination == destination]
            if matching:
                resolved += [item.id for item in _select_deliveries(action, id_, matching)]
            elif deliveries or connection.execute("SELECT FROM outbox_events WHERE id = %s", [id_]).rowcount:
                target = f" to {destination[:80]}" if destination else ""
                raise RefusedError(f"id: the event {id_} has no delivery{target} to {action.name}").with_advice(
                    cli=f"For details, run: outbox-mail events show {id_}"
                )
            else:
                resolved.append(id_)
    return resolved


def _select_deliveries(action: MessageAction, id_: UUID, deliveries: list[_Delivery]) -> list[_Delivery]:
    in_status = [item for item in deliveries if item.status in action.selected_statuses]
    by_id = [item for item in deliveries if item.status in action.statuses_by_id]
    # Skipping a pending delivery cancels it, which must not happen to a healthy destination by accident.
    if not in_status and len(by_id) > 1:
        names = ", ".join(item.destination for item in by_id)
        raise UsageError("id", f"the event {id_} is pending for {names}", "Choose one with --destination")
    preferred = [
        item
        for item in in_status
        if (item.status != Status.FAILED or item.error_code not in DISMISSED_CODES)
        and (item.blocks or not action.requires_blocking)
    ]
    return preferred or in_status or by_id or deliveries
