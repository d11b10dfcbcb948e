"""Requeue one message as a canary, and continue with the rest only if it is delivered."""

import time
from collections.abc import Callable, Sequence
from typing import Any, Final
from uuid import UUID

from psycopg import Connection

from outbox_mail.constants import APPLICATION_CANCEL_CODE
from outbox_mail.errors import RefusedError
from outbox_mail.operations.formatting import format_command
from outbox_mail.operations.messages.action_registry import MessageAction
from outbox_mail.operations.messages.actions import apply_bulk_action
from outbox_mail.outbox.records import Outbox
from outbox_mail.outbox.status import Status

CANARY_TIMEOUT_SECONDS: Final = 60.0
_POLL_SECONDS: Final = 0.2


def apply_with_canary(
    connection: Connection[Any],
    action: MessageAction,
    ids: Sequence[UUID],
    *,
    by: str,
    reason: str,
    outbox: Outbox,
    on_progress: Callable[[int, int], object] | None = None,
    **options: Any,
) -> list[UUID]:
    """Apply a bulk action to the first message, wait until that message is sent, and then process the rest.

    Return the ids of the changed messages. Raises ``RefusedError`` if the first message fails or is not sent in
    time.
    """
    attempts: dict[UUID, int] = {}
    if action.status is Status.PENDING:
        # Unlike a requeue, a retry keeps the attempt count.
        query = f"SELECT id, attempt_count FROM {outbox.table} WHERE id = ANY (%s)"
        attempts = dict(connection.execute(query, [list(ids)]).fetchall())

    def should_continue() -> bool:
        return on_progress is None or on_progress(1, len(ids)) is not False

    def wait(id_: UUID) -> None:
        wait_until_canary_is_sent(
            connection, id_, outbox, should_continue=should_continue, earlier_attempts=attempts.get(id_, 0)
        )

    return apply_bulk_action(
        connection,
        action,
        ids,
        by=by,
        reason=reason,
        outbox=outbox,
        on_progress=on_progress,
        after_first=wait,
        **options,
    )


def wait_until_canary_is_sent(
    connection: Connection[Any],
    id_: UUID,
    outbox: Outbox,
    *,
    timeout_seconds: float = CANARY_TIMEOUT_SECONDS,
    should_continue: Callable[[], bool] = lambda: True,
    earlier_attempts: int = 0,
) -> None:
    """Wait until a requeued message is SENT.

    Raises ``RefusedError`` if an attempt fails, ``should_continue`` returns False or ``timeout_seconds`` elapse.
    """
    deadline = time.monotonic() + timeout_seconds
    while True:
        row = connection.execute(
            f"""SELECT status, attempt_count, error_code, send_at > now() + make_interval(secs => %s)
                FROM {outbox.table} WHERE id = %s""",
            [timeout_seconds, id_],
        ).fetchone()
        status, attempts, code, is_scheduled = row or (Status.FAILED, 0, "gone", False)
        if status == Status.SENT:
            return
        if code == APPLICATION_CANCEL_CODE:
            outcome = "was cancelled by the application before it could be sent"
        elif status == Status.FAILED or attempts > earlier_attempts:
            outcome = f"failed again ({code})"
        elif is_scheduled:
            outcome = "was requeued but is not due before its send_at time"
        elif not should_continue():
            outcome = "was requeued but not yet sent when you stopped the run"
        elif time.monotonic() >= deadline:
            outcome = f"was not sent within {timeout_seconds:g} s"
        else:
            time.sleep(_POLL_SECONDS)
            continue
        raise RefusedError(f"The first message {outcome}, so the others were not requeued").with_advice(
            cli=f"For details, run: {format_command(outbox, 'show')} {id_}", console=f"For details, search for {id_}"
        )
