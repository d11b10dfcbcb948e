"""Whether one message gets through, before others like it follow."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import Any, Final
from uuid import UUID

from psycopg import Connection

from outbox_mail.errors import RefusedError
from outbox_mail.operations.formatting import command
from outbox_mail.operations.messages.actions import Action, act_on_all
from outbox_mail.outbox.records import Outbox
from outbox_mail.outbox.status import Status

PATIENCE_SECONDS: Final = 60.0
_LOOK_SECONDS: Final = 0.2


def act_after_trial(
    connection: Connection[Any],
    action: Action,
    ids: Sequence[UUID],
    *,
    by: str,
    reason: str,
    outbox: Outbox,
    on_progress: Callable[[int, int], object] | None = None,
    **options: Any,
) -> list[UUID]:
    """``act_on_all``, where the others only follow when the first has got through.

    Raises ``RefusedError`` when it has not, as ``require_success`` does.
    """

    def goes_on() -> bool:
        return on_progress is None or on_progress(1, len(ids)) is not False

    def wait(id_: UUID) -> None:
        require_success(connection, id_, outbox, goes_on=goes_on)

    return act_on_all(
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


def require_success(
    connection: Connection[Any],
    id_: UUID,
    outbox: Outbox,
    *,
    patience_seconds: float = PATIENCE_SECONDS,
    goes_on: Callable[[], bool] = lambda: True,
) -> None:
    """Wait until a message that was just requeued is SENT.

    Raises ``RefusedError`` as soon as an attempt failed or ``goes_on`` says no, and when nothing has become of it for
    ``patience_seconds``.
    """
    give_up_at = time.monotonic() + patience_seconds
    while True:
        row = connection.execute(
            f"""SELECT status, attempt_count, error_code, send_at > now() + make_interval(secs => %s)
                FROM {outbox.table} WHERE id = %s""",
            [patience_seconds, id_],
        ).fetchone()
        status, attempts, code, is_scheduled = row or (Status.FAILED, 0, "gone", False)
        if status == Status.SENT:
            return
        if status == Status.FAILED or attempts:
            found = f"it failed again ({code})"
        elif is_scheduled:
            found = "the message was requeued, but is not due before its send_at"
        elif not goes_on():
            found = "it was requeued, and you stopped before it went out"
        elif time.monotonic() >= give_up_at:
            found = f"it has not gone out for {patience_seconds:g} s"
        else:
            time.sleep(_LOOK_SECONDS)
            continue
        raise RefusedError(f"first: {found}; the others were left. Look at it: {command(outbox, 'show')} {id_}")
