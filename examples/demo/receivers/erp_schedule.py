"""A day of the ERP in a minute: planned maintenance, then a bad quarter of an hour."""

from __future__ import annotations

import time
from datetime import timedelta
from typing import Any, Final

from psycopg import Connection

from examples.demo.receivers.erp import Erp
from outbox_mail.events.outbox import EVENTS
from outbox_mail.operations.holds.pause_resume import pause
from outbox_mail.operations.holds.scope import Scope

_DAY_SECONDS: Final = 60
_MAINTENANCE_IN: Final = timedelta(seconds=1)
_MAINTENANCE_LASTS: Final = timedelta(seconds=2)
_BAD_SECONDS: Final = (4, 6)


class Day:
    """Begins with the first call of ``live``, and anew each minute."""

    def __init__(self, erp: Erp) -> None:
        self._erp = erp
        self._began_at: float | None = None
        self._planned = 0

    def live(self, outbox: Connection[Any]) -> list[str]:
        """Do what is due; call it several times a second. Returns what happened, for people."""
        said = []
        now = time.monotonic()
        self._began_at = self._began_at or now
        day, second = divmod(now - self._began_at, _DAY_SECONDS)
        if day >= self._planned:
            self._planned = int(day) + 1
            said.append(self._plan_maintenance(outbox))
        bad = _BAD_SECONDS[0] <= second < _BAD_SECONDS[1]
        if bad is not self._erp.answers_get_lost:
            self._erp.answers_get_lost = bad
            said.append("the ERP's answers get lost on the way" if bad else "the ERP answers again")
        return said

    def _plan_maintenance(self, outbox: Connection[Any]) -> str:
        """As `outbox-mail pause destination erp --from 1s --until 2s` does."""
        hold = pause(
            outbox,
            Scope.PROVIDER,
            "erp",
            by="demo",
            reason="new disks",
            starts=_MAINTENANCE_IN,
            until=_MAINTENANCE_LASTS,
            outbox=EVENTS,
        )
        if hold.starts_at and hold.until:
            self._erp.maintenance = (hold.starts_at, hold.until)
        return f"the ERP's maintenance is planned, {hold.starts_at:%H:%M:%S} to {hold.until:%H:%M:%S} UTC"
