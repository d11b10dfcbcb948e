"""Decides how many waiting messages the relay may publish for each destination and from each backlog.

A lane is an event destination, or the email that is parked under one throttle. At each priority, the relay counts how
many messages the workers took from a lane in the last second. The lane may have that many messages, plus a few, that
are published but not yet claimed.

A fast lane therefore doubles its share with each poll. A slow lane keeps only about a second of work in the workers, so
it does not delay other lanes. The relay needs to know neither the limits nor the speed of any provider.
"""

from __future__ import annotations

import math
import time
from collections import Counter, defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from psycopg import Connection

from outbox_mail.constants import Priority
from outbox_mail.outbox import relay_queries
from outbox_mail.outbox.holds import parking
from outbox_mail.outbox.recent_count import RecentCount
from outbox_mail.outbox.records import Outbox
from outbox_mail.outbox.relay_queries import Allowances, DueBatch

BACKLOG_POLL_SECONDS: Final = 0.1
"""The longest interval between polls while messages are parked behind a limit or an ended hold."""
EXTRA_MESSAGES: Final = 32
"""The messages that a lane may have beyond its recent throughput, which is also the allowance of an idle lane."""
EXTRA_MESSAGES_WHEN_SLOW: Final = 2
"""The same for a lane whose messages a worker has recently returned, because they waited too long."""
MAX_ALLOWANCE: Final = 1000
_HEAD_START_SECONDS: Final = 0.5
"""The time for which only urgent email is published after its hold ends. The provider may accept just a few emails."""
_SLOW_SECONDS: Final = 30.0
_FORGET_SECONDS: Final = 10.0
"""The age at which an unclaimed message stops counting, because a dead worker or a long broker queue may hold it."""
_URGENT_FORGET_SECONDS: Final = 1.0
"""The age at which an unclaimed urgent message stops using its lane's allowance."""
_CHECK_SECONDS: Final = 0.02
_CHECK_SECONDS_PER_MESSAGE: Final = 0.0001
_SUPPLIED_SECONDS: Final = 0.2
"""The interval between checks of a lane whose messages are waiting in workers. Fewer checks make larger tasks."""

_LaneKey = tuple[str | int, Priority]
"""A destination's name or a throttle's id, and a priority."""


@dataclass(slots=True)
class _Lane:
    published_at: dict[str, float] = field(default_factory=dict)
    """The messages that are not yet known to have been claimed."""
    taken: RecentCount = field(default_factory=RecentCount)
    returned_at: float = -math.inf
    checked_at: float = -math.inf
    is_supplied: bool = False

    def record_check(self, unclaimed: Mapping[str, bool], now: float) -> None:
        """Update the lane. ``unclaimed`` maps each id that no worker has taken to whether it was parked again."""
        recent = {id_: at for id_, at in self.published_at.items() if now - at < _FORGET_SECONDS}
        self.taken.add(len(recent.keys() - unclaimed.keys()), now)
        if any(map(unclaimed.get, recent)):
            self.returned_at = now
        self.published_at = {id_: at for id_, at in recent.items() if unclaimed.get(id_) is False}
        self.checked_at = now
        oldest_at = min(self.published_at.values(), default=now)
        self.is_supplied = now - oldest_at > 2 * _SUPPLIED_SECONDS


class Admission:
    """Tracks how fast the workers take the messages of each lane of one channel."""

    def __init__(self, outbox: Outbox) -> None:
        self._outbox, self._extra = outbox, EXTRA_MESSAGES
        self._turns: Counter[Priority] = Counter()
        """The number of polls that had capacity at each priority."""
        self._lanes: defaultdict[_LaneKey, _Lane] = defaultdict(_Lane)
        self.backlogs: dict[int, str | None] = {}
        """The throttles and ended holds that have parked messages, each with its lane if it has only one."""
        self._active_holds: set[int] = set()
        self._urgent_only_until = -math.inf

    def find_backlogs(self, connection: Connection[Any]) -> None:
        """Look for parked messages that may be published, and for the holds whose end each poll must watch for."""
        # A head start would let the events of one destination delay those of the others.
        if not self._outbox.has_destinations:
            self._check_holds(connection)
        self.backlogs = parking.find_backlogs(connection, self._outbox)

    def apply_head_start(self, connection: Connection[Any], capacity: Mapping[Priority, int]) -> Mapping[Priority, int]:
        """Return the capacity for the next poll, which is for urgent email alone just after its hold has ended."""
        if self._active_holds:
            self._check_holds(connection)
        if time.monotonic() < self._urgent_only_until:
            return {Priority.HIGH: capacity[Priority.HIGH]}
        return capacity

    def allow_maximum(self) -> None:
        """Give every lane the largest allowance, because the relay will not run long enough to measure anything."""
        self._extra = MAX_ALLOWANCE

    def compute_allowances(
        self, connection: Connection[Any], capacity: Mapping[Priority, int], limit: int
    ) -> Allowances:
        """Return what the next poll may publish."""
        now = time.monotonic()
        self._check_lanes(connection, now)
        rooms = {key: self._get_room(key, now) for key in self._lanes}
        backlogs = self._allot_backlogs(capacity, limit, rooms)
        routes = {(name, priority): room for (name, priority), room in rooms.items() if isinstance(name, str)}
        return Allowances(backlogs=backlogs, routes=routes, other_routes=self._extra)

    def record_published(self, batch: DueBatch) -> None:
        """Count the messages of a poll against their lanes."""
        now = time.monotonic()
        self.backlogs.update(batch.throttles)
        for row in batch.rows:
            if row.route:
                self._lanes[row.route, row.priority].published_at[row.id] = now
            elif row.hold_id and self.backlogs.get(row.hold_id):
                self._lanes[row.hold_id, row.priority].published_at[row.id] = now

    def count_unclaimed(self) -> Counter[Priority]:
        """Return the number of messages at each priority that use an allowance, and may be waiting in workers."""
        counts: Counter[Priority] = Counter()
        for (_, priority), lane in self._lanes.items():
            counts[priority] += len(lane.published_at)
        return counts

    def _check_holds(self, connection: Connection[Any]) -> None:
        active = parking.list_active_holds(connection, self._outbox)
        for hold_id in self._active_holds - active:
            if parking.has_urgent_messages(connection, self._outbox, hold_id):
                self.backlogs[hold_id] = None
                self._urgent_only_until = time.monotonic() + _HEAD_START_SECONDS
        self._active_holds = active

    def _allot_backlogs(
        self, capacity: Mapping[Priority, int], limit: int, rooms: Mapping[_LaneKey, int]
    ) -> list[tuple[int, Priority, int]]:
        """Return the hold id, priority and allowance of each backlog that the next poll serves, in order."""
        if not self.backlogs:
            return []
        hold_ids = list(self.backlogs)
        allotted = []
        for priority, count in capacity.items():
            if count <= 0:
                continue
            self._turns[priority] += 1
            turn, is_odd = divmod(self._turns[priority], 2)
            # Backlogs get half of a poll, rounded up. If only one message fits, they alternate with new messages.
            if is_odd and min(count, limit) == 1:
                continue
            # Each backlog comes first in turn, because the first may fill the whole share.
            first = turn % len(hold_ids)
            for hold_id in hold_ids[first:] + hold_ids[:first]:
                room = self._get_backlog_room(hold_id, priority, rooms)
                if room:
                    allotted.append((hold_id, priority, room))
        return allotted

    def _get_backlog_room(self, hold_id: int, priority: Priority, rooms: Mapping[_LaneKey, int]) -> int:
        name = self.backlogs[hold_id]
        if name is None:
            # Like new messages, these must be sorted into their lanes, and a slow lane must not hold up the others.
            return MAX_ALLOWANCE
        if self._outbox.has_destinations:
            return rooms.get((name, priority), self._extra)
        return rooms.get((hold_id, priority), self._extra)

    def _get_room(self, key: _LaneKey, now: float) -> int:
        _, priority = key
        lane = self._lanes[key]
        extra = EXTRA_MESSAGES_WHEN_SLOW if now - lane.returned_at < _SLOW_SECONDS else self._extra
        unclaimed = len(lane.published_at)
        if priority == Priority.HIGH:
            # Urgent messages cannot wait to find out whether a dead worker holds the ones ahead of them.
            unclaimed = sum(now - at < _URGENT_FORGET_SECONDS for at in lane.published_at.values())
        return max(0, min(MAX_ALLOWANCE, extra + round(lane.taken.read(now))) - unclaimed)

    def _check_lanes(self, connection: Connection[Any], now: float) -> None:
        """Query which published messages the workers have taken, for the lanes that are due for a check."""
        self._remove_idle_lanes(now)
        due = [lane for key, lane in self._lanes.items() if self._is_check_due(key, now)]
        if not due:
            return
        ids = [id_ for lane in due for id_ in lane.published_at]
        unclaimed = relay_queries.find_unclaimed(connection, self._outbox, ids)
        for lane in due:
            lane.record_check(unclaimed, now)

    def _remove_idle_lanes(self, now: float) -> None:
        for key, lane in list(self._lanes.items()):
            if not lane.published_at and now - lane.checked_at > _SLOW_SECONDS:
                del self._lanes[key]

    def _is_check_due(self, key: _LaneKey, now: float) -> bool:
        """Return whether a lane has used half of its allowance, or has not been checked for a long time."""
        lane = self._lanes[key]
        count = len(lane.published_at)
        age_seconds = now - lane.checked_at
        pause_seconds = _SUPPLIED_SECONDS if lane.is_supplied else _CHECK_SECONDS
        if not count or age_seconds < pause_seconds + count * _CHECK_SECONDS_PER_MESSAGE:
            return False
        return count >= self._get_room(key, now) or age_seconds > _FORGET_SECONDS
