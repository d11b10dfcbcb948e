"""The ERP's simulated downtime: a maintenance window followed by a short outage, once a minute."""

import time
from datetime import timedelta
from typing import Any, Final

from psycopg import Connection

from examples.demo.receivers.erp import Erp
from outbox_mail.events.outbox import EVENTS
from outbox_mail.operations.holds.pause_resume import pause
from outbox_mail.operations.holds.scope import HoldScope

_CYCLE_SECONDS: Final = 60
_MAINTENANCE_DELAY: Final = timedelta(seconds=1)
_MAINTENANCE_DURATION: Final = timedelta(seconds=2)
_OUTAGE_RANGE_SECONDS: Final = (4, 6)


class ErpSchedule:
    """A downtime cycle that starts on the first call to ``advance`` and repeats every minute."""

    def __init__(self, erp: Erp) -> None:
        self._erp = erp
        self._began_at: float | None = None
        self._planned = 0

    def advance(self, outbox: Connection[Any]) -> list[str]:
        """Apply any changes that are due and return messages to display. Call this several times a second."""
        messages = []
        now = time.monotonic()
        self._began_at = self._began_at or now
        cycle, second = divmod(now - self._began_at, _CYCLE_SECONDS)
        if cycle >= self._planned:
            self._planned = int(cycle) + 1
            messages.append(self._plan_maintenance(outbox))
        in_outage = _OUTAGE_RANGE_SECONDS[0] <= second < _OUTAGE_RANGE_SECONDS[1]
        if in_outage is not self._erp.drops_responses:
            self._erp.drops_responses = in_outage
            messages.append("ERP outage: responses are being lost" if in_outage else "ERP recovered")
        return messages

    def _plan_maintenance(self, outbox: Connection[Any]) -> str:
        """Schedule a maintenance window, like `outbox-mail pause destination erp --from 1s --until 2s`."""
        hold = pause(
            outbox,
            HoldScope.PROVIDER,
            "erp",
            by="demo",
            reason="new disks",
            starts=_MAINTENANCE_DELAY,
            until=_MAINTENANCE_DURATION,
            outbox=EVENTS,
        )
        if hold.starts_at and hold.until:
            self._erp.maintenance = (hold.starts_at, hold.until)
        return f"ERP maintenance scheduled from {hold.starts_at:%H:%M:%S} to {hold.until:%H:%M:%S} UTC"
