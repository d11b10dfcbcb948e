"""The rules for a request to the unsubscribe endpoint, whichever framework receives it."""

import logging
import re
from typing import Final

from outbox_mail.errors import find_migration_advice, get_error_class_name
from outbox_mail.operations.unsubscribe import pages
from outbox_mail.operations.unsubscribe.subscription import (
    SubscriptionStatements,
    change_subscription,
    read_subscription,
)

MAX_BODY_BYTES: Final = 16_384
UNDO_FIELD: Final = "undo"

_TOKEN: Final = re.compile(r"[0-9a-f]{32}")
_log = logging.getLogger(__name__)


def find_refusal(method: str, token: str, content_length: str) -> pages.Page | None:
    """Return the response to a request that needs no query, or None."""
    if not _TOKEN.fullmatch(token):
        return pages.NOT_FOUND
    if method not in {"GET", "HEAD", "POST"}:
        return pages.WRONG_METHOD
    if content_length.isdecimal() and int(content_length[:20]) > MAX_BODY_BYTES:
        return pages.TOO_LARGE
    return None


def build_statements(method: str, token: str, *, is_undo: bool) -> SubscriptionStatements:
    """Return a request's statements. Only a POST changes anything, because mail scanners open every link."""
    return change_subscription(token, unsubscribe=not is_undo) if method == "POST" else read_subscription(token)


def report_database_error(error: Exception) -> pages.Page:
    """Log why a request's transaction failed, and return the response."""
    # The error's text and traceback may contain the token. An application's log format may not show extra fields.
    advice = find_migration_advice(error)
    _log.error("unsubscribe_page_unavailable error=%s%s", get_error_class_name(error), f". {advice}" if advice else "")
    return pages.UNAVAILABLE
