"""The forms that apply an action to one email or event delivery, or to the ticked rows of a list."""

from collections.abc import Sequence
from typing import Any, Final
from uuid import UUID

from psycopg import Connection

from outbox_mail.console.pages import Notice, PageRequest
from outbox_mail.errors import RefusedError, UsageError
from outbox_mail.operations.filters import MessageFilter, parse_message_id
from outbox_mail.operations.messages.action_registry import (
    REQUEUE,
    REQUEUE_REPLACED,
    MessageAction,
    get_action,
    get_row_noun,
    list_actions,
)
from outbox_mail.operations.messages.actions import (
    AttemptInFlightError,
    apply_action,
    count_possible_arrivals,
    describe_possible_arrivals,
)
from outbox_mail.operations.messages.offered_actions import find_offered_actions
from outbox_mail.operations.messages.related_waits import describe_remaining_waits
from outbox_mail.operations.messages.retry_deliveries import RETRY_NAME, build_retry_action
from outbox_mail.operations.messages.selection import apply_to_selection, reject_newly_dismissed
from outbox_mail.outbox.records import Outbox
from outbox_mail.outbox.status import Status

_ROW_PREFIX: Final = "id:"
_MAX_TICKED_ROWS: Final = 50


def find_buttons(
    request: PageRequest, connection: Connection[Any], outbox: Outbox, ids: Sequence[UUID]
) -> dict[UUID, list[MessageAction]]:
    """Return the actions to offer for each message of a page, in the order of their buttons."""
    actions = list_actions(outbox.name)
    if outbox.has_destinations:
        actions.append(build_retry_action(request.console.settings.send_deadline_seconds))
    return find_offered_actions(connection, outbox, actions, ids)


def apply_submitted_action(request: PageRequest, outbox: Outbox, id_: UUID | None = None) -> Notice:
    """Apply the form's action to one message, by default the one in its ``id`` field. Return a notice for the user."""
    action = _read_action(request, outbox)
    if action is REQUEUE and "knows_replacement" in request.form:
        action = REQUEUE_REPLACED
    id_ = id_ or parse_message_id(request.form.get("id", ""))
    with request.console.database.connection() as connection:
        reject_newly_dismissed(connection, action, outbox, [id_], request.form.get("undismissed", ""))
        try:
            apply_action(
                connection,
                action,
                id_,
                by=request.auth.user.name,
                reason=request.form.get("reason", ""),
                outbox=outbox,
                criteria=_build_status_guard(action, outbox),
            )
        except AttemptInFlightError as in_flight:
            return Notice(f"{in_flight}.", is_warning=True)
        arrivals = describe_possible_arrivals(count_possible_arrivals(connection, action, [id_], outbox), outbox)
        warning = f"{arrivals} {describe_remaining_waits(connection, action, outbox, [id_])}".strip()
    return Notice(f"The {get_row_noun(outbox)} was {action.done}. {warning}".strip(), is_warning=bool(warning))


def apply_submitted_selection(request: PageRequest, outbox: Outbox) -> Notice:
    """Apply the form's action to exactly the ticked rows, and return a notice for the user.

    Raises ``RefusedError`` if no row was changed or marked.
    """
    action = _read_action(request, outbox)
    ids = {parse_message_id(name.removeprefix(_ROW_PREFIX)) for name in request.form if name.startswith(_ROW_PREFIX)}
    if not 1 <= len(ids) <= _MAX_TICKED_ROWS:
        raise UsageError("selection", f"{len(ids)} rows are selected", f"Select 1 to {_MAX_TICKED_ROWS} rows")
    with request.console.database.connection() as connection:
        reject_newly_dismissed(connection, action, outbox, ids, request.form.get("undismissed", ""))
        result = apply_to_selection(
            connection,
            action,
            sorted(ids),
            by=request.auth.user.name,
            reason=request.form.get("reason", ""),
            outbox=outbox,
            criteria=_build_status_guard(action, outbox),
        )
    if not result.done and Status.SENDING not in result.unstopped.values():
        raise RefusedError(result.describe().removesuffix("."))
    return Notice(result.describe(), is_warning=not result.is_complete)


def _read_action(request: PageRequest, outbox: Outbox) -> MessageAction:
    name = request.form.get("action", "")
    if name == RETRY_NAME and outbox.has_destinations:
        return build_retry_action(request.console.settings.send_deadline_seconds)
    return get_action(name, outbox.name)


def _build_status_guard(action: MessageAction, outbox: Outbox) -> MessageFilter | None:
    # A page offers an action for one status only. Skipping by id alone would cancel a delivery that was requeued after
    # the page was loaded.
    return MessageFilter(status=action.status, outbox=outbox) if action.statuses_by_id else None
