"""Whether erasures can be repeated after a backup was restored."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any, Final

from psycopg import Connection

from outbox_mail.operations.doctor.finding import Check, ok, warning
from outbox_mail.operations.privacy.erasure_log import ERASE, FORGET
from outbox_mail.settings import Settings


def erasures(connection: Connection[Any], settings: Settings) -> Check | list[Check]:
    """Says where they are listed, if there were any."""
    if settings.erasure_list:
        path = Path(settings.erasure_list)
        if os.access(path if path.exists() else path.parent, os.W_OK):
            return ok("erasures", f"listed in {path}")
        return warning("erasures", f"{path} can't be written here: nothing can be erased", "Mend its permissions")
    query = "SELECT FROM outbox_journal WHERE action = ANY (%s) LIMIT 1"
    if connection.execute(query, [[ERASE, FORGET]]).fetchone() is None:
        return []
    return ok("erasures", "here only the journal lists them. OUTBOX_MAIL_ERASURE_LIST outlives a restore")


CHECKS: Final = (erasures,)
