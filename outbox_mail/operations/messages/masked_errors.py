"""Restore the event data that is masked in a delivery's errors, for a database role that may read its history."""

from collections.abc import Sequence
from datetime import datetime
from typing import Any

from psycopg import Connection

from outbox_mail.operations.row_loading import open_dict_cursor, read_column_privileges
from outbox_mail.outbox.records import Outbox
from outbox_mail.text import HIDDEN


def unmask_errors(
    connection: Connection[Any], outbox: Outbox, delivery: dict[str, Any], attempts: Sequence[dict[str, Any]]
) -> bool:
    """Replace the masked ``error_message`` of a delivery and of its attempts with the text from its history.

    Returns whether the delivery's own message changed. A message stays masked if the database role may not read the
    history, or if its entry has been dropped or erased.
    """
    stored = delivery["error_message"] or ""
    masked_attempts = [attempt for attempt in attempts if HIDDEN in (attempt["error_message"] or "")]
    if not outbox.tracks_calls or not (masked_attempts or HIDDEN in stored):
        return False
    failures = _fetch_failed_calls(connection, outbox, delivery)
    # An attempt and its history entry are written by one statement, so they have the same time.
    texts = {datetime.fromisoformat(entry["at"]): entry["text"] for entry in failures}
    message = stored
    for attempt in reversed(masked_attempts):
        text = texts.get(attempt["failed_at"])
        if text:
            if message == stored:
                # An operator's note may surround the error.
                message = stored.replace(attempt["error_message"], text)
            attempt["error_message"] = text
    # A failure that is not counted has no attempt.
    if message == stored and HIDDEN in stored and failures and failures[-1].get("code") == delivery["error_code"]:
        message = failures[-1]["text"]
    if message == stored:
        return False
    delivery["error_message"] = message
    return True


def _fetch_failed_calls(connection: Connection[Any], outbox: Outbox, delivery: dict[str, Any]) -> list[dict[str, Any]]:
    table = outbox.archive if delivery.get("archived_at") else outbox.table
    with open_dict_cursor(connection) as cursor:
        if not read_column_privileges(cursor, table)["history"]:
            return []
        row = cursor.execute(f"SELECT history FROM {table} WHERE id = %s", [delivery["id"]]).fetchone()
    if row is None or row["history"] is None:
        return []
    # An accepted call's response needs a higher console role.
    return [entry for entry in row["history"] if entry.get("text") and entry["outcome"] != "accepted"]
