"""Lets the accounts of a priority take turns, and the lanes of an account. A lane is a template or a destination.

While every due message fits into a poll, the order does not matter, so the poll reads them oldest first. Once a poll
leaves messages behind in a range, the relay looks up that range's lanes. The following polls share their places among
those lanes, until none has a due message. New messages form one range, and so does each backlog of parked messages.

The provider cannot be a lane, because workers choose it. Nor can the recipient's domain, because the relay cannot read
addresses.
"""

from __future__ import annotations

import math
import time
from collections.abc import Mapping
from typing import Any, Final

from psycopg import Connection

from outbox_mail.constants import Priority
from outbox_mail.outbox.lane_queries import find_due_lanes
from outbox_mail.outbox.poll_plan import IndexRange, Lanes, RangeProgress
from outbox_mail.outbox.records import Outbox

from .floors import ScanThrottle

_MIN_SEARCH_DELAY_SECONDS: Final = 0.1
"""The shortest interval between searches for lanes, which keeps them rarer than the polls of a fast backlog."""


class Turns:
    """The order in which one relay serves the lanes of one channel. Other relays keep their own order."""

    def __init__(self, outbox: Outbox) -> None:
        self._outbox = outbox
        self._lanes: dict[IndexRange, dict[str, dict[str, None]]] = {}
        """An ordered set of lanes by account, for each range in which a poll left messages. The first is next."""
        self._search_at = -math.inf
        self._throttle = ScanThrottle()

    def list_lanes(self, connection: Connection[Any], capacity: Mapping[Priority, int]) -> Lanes:
        """Return the lanes that take turns in the next poll, after searching for new ones if that is affordable."""
        if not any(capacity.get(range_.priority) for range_ in self._lanes):
            return {}
        if time.monotonic() >= self._search_at:
            self._search_for_lanes(connection)
        return self._lanes

    def record_poll(self, progress: Mapping[IndexRange, RangeProgress]) -> None:
        """Move each account and lane that a poll served to the end, or remove it if it has nothing left."""
        for range_, (_, has_more) in progress.items():
            whole_range = IndexRange(range_.hold_id, range_.priority)
            accounts = self._lanes.setdefault(whole_range, {})
            if range_.lane is not None:
                names = accounts.pop(range_.account)
                del names[range_.lane]
                if has_more:
                    names[range_.lane] = None
                if names:
                    accounts[range_.account] = names
            if not accounts and not has_more:
                del self._lanes[whole_range]

    def _search_for_lanes(self, connection: Connection[Any]) -> None:
        found = find_due_lanes(connection, self._outbox, list(self._lanes))
        self._lanes = {range_: self._lanes[range_] for range_ in found.names}
        # New accounts and lanes join at the end, so that a stream of them cannot starve a backlog.
        for range_, accounts in found.names.items():
            for account, names in accounts.items():
                self._lanes[range_].setdefault(account, {}).update(dict.fromkeys(names))
        # A search reads an entry of every lane, and during a long transaction the dead entries of drained lanes.
        delay_seconds = max(_MIN_SEARCH_DELAY_SECONDS, self._throttle.record_scan(found.query_seconds))
        self._search_at = time.monotonic() + delay_seconds
