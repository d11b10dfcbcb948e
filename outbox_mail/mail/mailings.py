"""Tells a mailing from single emails, so that email without a template has two lanes that take turns.

After 20 emails, the further emails of a thread or an async task are a mailing, until it pauses for a second.
"""

import math
import time
from contextvars import ContextVar
from typing import Final

from outbox_mail.outbox.write.table_spec import Row

_SINGLE_EMAILS: Final = 20
_PAUSE_SECONDS: Final = 1.0

# A thread-local would add up the emails of all the requests that one event loop or pool thread serves.
_run: Final[ContextVar[tuple[int, float]]] = ContextVar("outbox_mail_run", default=(0, -math.inf))
"""The number of emails since the last pause, and the time of the latest."""


def assign_lane(row: Row) -> None:
    """Count an email without a template, and mark its row if it is part of a mailing."""
    count, last_at = _run.get()
    now = time.monotonic()
    count = 1 if now - last_at >= _PAUSE_SECONDS else count + 1
    _run.set((count, now))
    if count > _SINGLE_EMAILS:
        row["is_mailing"] = "true"
