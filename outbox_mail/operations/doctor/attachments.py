"""Whether the attachment files that messages call owned go with them."""

from __future__ import annotations

from typing import Any, Final

from psycopg import Connection

from outbox_mail.operations.doctor.finding import Check, ok, warning
from outbox_mail.settings import Settings

_WHAT_TO_DO: Final = {
    "attachment_not_owned": "If they are to go with their last message, name their folder in OUTBOX_MAIL_OWNED_STORES. "
    "If not, enqueue them without owned, and delete their rows from email_files_to_remove",
    "attachment_store_unavailable": "Let the workers write there: they remove what the outbox stored. An empty folder "
    "counts as a volume that is not mounted: if yours is rightly empty, put any file there",
    "attachment_forbidden": "Name their folder in OUTBOX_MAIL_ATTACHMENT_STORES, or delete their rows from "
    "email_files_to_remove",
}
"""By the reason that retention wrote down."""


def left_files(connection: Connection[Any], settings: Settings) -> list[Check]:
    """Which files retention could not remove, or would not, because the outbox did not store them."""
    if not settings.attachment_stores:
        return []
    found = connection.execute(
        """SELECT error_code, count(*), min(storage_ref) FROM email_files_to_remove
            WHERE error_code IS NOT NULL GROUP BY error_code ORDER BY 2 DESC"""
    ).fetchall()
    return [
        warning(
            "owned files",
            f"{count} {'was' if count == 1 else 'were'} left alone ({code}), such as {ref}",
            _WHAT_TO_DO.get(code, "Look at the store, or delete their rows from email_files_to_remove"),
        )
        for code, count, ref in found
    ] or [ok("owned files", "none was left behind")]


CHECKS: Final = (left_files,)
