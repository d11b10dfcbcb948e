"""What ends the relay's rest: its time, new mail, or the word to stop.

NOTIFY takes a lock that all commits of a database share. So producers notify only while the relays are marked asleep,
and while so much mail comes that every rest is cut short, the relay looks by itself.
"""

from __future__ import annotations

import math
import select
import time
from collections import deque
from typing import Any, Final

from psycopg import Connection

from outbox_mail.constants import DOORBELL_CHANNEL
from outbox_mail.outbox import relay_state

RINGS_WHEN_BUSY: Final = 100
"""After so many notifications within a second, nobody is asked for any for another second."""
STOP_SECONDS: Final = 0.1
"""A rest ends so soon after the word to stop."""


class Rest:
    """``listens``: False where LISTEN is not available; the relay's own looks are enough then."""

    def __init__(self, *, listens: bool) -> None:
        self.stopping = False
        """Set it to end this rest and each later one, from a signal handler or another thread, too."""
        self._listens = listens
        self._silent_until = 0.0
        self._rings: deque[float] = deque(maxlen=RINGS_WHEN_BUSY)

    def opened(self, connection: Connection[Any]) -> None:
        """A new session: listen on it, or keep producers from notifying nobody."""
        if self._listens:
            connection.execute(f"LISTEN {DOORBELL_CHANNEL}")
        else:
            relay_state.set_asleep(connection, asleep=False)

    def until_new_mail(self, connection: Connection[Any], seconds: float) -> bool:
        """Rest for at most ``seconds``. True: there may be something to publish."""
        asks = self._listens and time.monotonic() >= self._silent_until
        # In this order: mark, look once more, rest. A row that commits between look and rest notifies; a transaction
        # that read the mark before it was set and commits after the look is found by the next look.
        if asks and relay_state.set_asleep(connection, asleep=True):
            return True
        notified = self.wait(seconds, connection if asks else None)
        if notified:
            self._rings.append(time.monotonic())
            if len(self._rings) == RINGS_WHEN_BUSY and self._rings[-1] - self._rings[0] < 1:
                relay_state.set_asleep(connection, asleep=False)
                self._silent_until = time.monotonic() + 1
        return notified

    def wait(self, seconds: float, connection: Connection[Any] | None = None) -> bool:
        """Rest for at most ``seconds``. True: ``connection`` was notified, maybe before this call.

        Raises ``psycopg.OperationalError`` when the session is gone.
        """
        ends_at = time.monotonic() + seconds
        while not self.stopping and (left := min(ends_at - time.monotonic(), STOP_SECONDS)) > 0:
            if connection is None:
                time.sleep(left)
                continue
            if list(connection.notifies(timeout=0, stop_after=1)):
                return True
            # Not by psycopg's timeout, whose last millisecond is spent asking again and again.
            poll = select.poll()
            poll.register(connection, select.POLLIN)
            poll.poll(math.ceil(left * 1000))
        return False
