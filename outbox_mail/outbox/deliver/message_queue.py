"""The messages that a worker process has received but not yet claimed, in one line per priority and lane.

A line that has reached a limit is passed over until it is worth asking again, so it delays no other line. The caller
supplies the current time and handles locking.

Such a line fills up with a backlog, and parks its overflow. Accounts and templates therefore take turns within a line,
as they do in the relay. Otherwise a receipt would join the end of a newsletter's line, and be parked every time that it
arrived.

An account with its own provider has its own line. When the threads that such accounts share are all busy, their
messages wait in one line, because a thousand lines would each keep a backlog and ask for the same threads.

A message that waits for an earlier one to the same recipient is kept out of its lane's line, which it would block. The
messages that wait for the same one have their own line.

``docs/reference/glossary.md`` defines *lane*, *line*, *slot* and *park*.
"""

from __future__ import annotations

import math
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from itertools import chain, count
from typing import Final, NamedTuple
from uuid import UUID

from outbox_mail.constants import Priority
from outbox_mail.errors import BusyError
from outbox_mail.outbox.accounts import parse_provider_name
from outbox_mail.outbox.deliver.batch import DeliveryBatch
from outbox_mail.outbox.deliver.delivery import DeliveryPipeline
from outbox_mail.outbox.deliver.job import DeliveryJob
from outbox_mail.outbox.limits.rate_limiter import Lane, Slot
from outbox_mail.outbox.recent_count import RecentCount

UNKNOWN_LANE: Final = Lane(())
"""The lane of messages whose providers have not been looked up yet."""
_LONGEST_RETRY_SECONDS: Final = 0.5
_LIMITED_SECONDS: Final = 2 * _LONGEST_RETRY_SECONDS
"""The period after a denied slot in which a line counts as limited, and so takes no room in the queue."""
_CATCH_UP_SECONDS: Final = 0.01
"""The longest wake-up delay that a line compensates for, so that late timers do not lower a high rate."""
_LEARNED_WAIT_SECONDS: Final = 0.3
"""The wait for a learned limit in a queue that keeps no other messages. The relay is too slow to fill slots."""
_MOVING_LEARNED_WAIT_SECONDS: Final = 2.0
"""The same in a line that moves quickly, and so should keep its connections."""
_MOVING_PER_SECOND: Final = 4.0
_ARRIVALS: Final = count()


class EarlierWait(NamedTuple):
    """The wait of a message for an earlier one to the same recipient."""

    id: UUID
    started_at: float
    admitted_by: str | None = None
    locked_since: float | None = None
    """The time since which every try has found the earlier message locked."""


@dataclass(slots=True)
class QueuedMessage:
    """A message id that waits in a worker process. ``lane`` is None if no limit applies before the claim."""

    pipeline: DeliveryPipeline
    job: DeliveryJob
    priority: Priority
    batch: DeliveryBatch | None
    lane: Lane | None
    queued_at: float
    arrival: int = field(default_factory=_ARRIVALS.__next__)
    kind: str | None = None
    """The template of an email whose lane has been looked up."""
    account: str | None = None
    shared_lane: Lane | None = None
    """The lane in whose line the message waits instead, if it needs one of the threads that accounts share."""
    earlier_wait: EarlierWait | None = None
    """The message's latest wait for an earlier one, which continues if the next claim finds the same one."""
    follows_id: UUID | None = None
    """The earlier message in whose line this one is queued."""
    followed_id: UUID | None = None
    """The value that ``follows_id`` had when the message last left the queue."""

    @property
    def id(self) -> UUID:
        """The id of the message."""
        return self.job.id


class _LineKey(NamedTuple):
    priority: Priority
    lane: Lane | None
    follows_id: UUID | None = None


@dataclass(slots=True)
class _Line:
    messages: deque[QueuedMessage] = field(default_factory=deque)
    denied_at: float = -math.inf
    """When a message of the line last found no free slot."""
    retry_at: float = 0.0
    interval_seconds: float = 0.0
    """The time between tries under a rate limit. It keeps idle threads from all asking for the same slot."""
    waits_for: str | None = None
    """The provider or recipient domain whose concurrency limit the line has reached, if any."""


def _get_key(message: QueuedMessage) -> _LineKey:
    if message.follows_id:
        return _LineKey(message.priority, None, message.follows_id)
    return _LineKey(message.priority, message.shared_lane or message.lane)


def _get_rank(message: QueuedMessage) -> tuple[Priority, bool, int]:
    # A free thread goes to the line in which accounts take turns, or an account with a backlog would keep it.
    return message.priority, message.shared_lane is None, message.arrival


def _shares_threads_of(lane: Lane | None, provider: str) -> bool:
    """Return whether the lane belongs to an account of the provider with this configured name."""
    return lane is not None and any(
        name.provider == provider and not name.is_shared for name in map(parse_provider_name, lane.providers)
    )


def _interleave(groups: Iterable[Iterable[QueuedMessage]]) -> list[QueuedMessage]:
    """Return the first message of each group, then the second of each, and so on."""
    rounds = defaultdict(list)
    for group in groups:
        for position, message in enumerate(group):
            rounds[position].append(message)
    return list(chain.from_iterable(rounds.values()))


def _arrange_turns(messages: Iterable[QueuedMessage]) -> deque[QueuedMessage]:
    """Return the messages in an order in which accounts take turns, and kinds take turns within an account."""
    accounts: defaultdict[str | None, dict[str | None, list[QueuedMessage]]] = defaultdict(dict)
    for message in messages:
        accounts[message.account].setdefault(message.kind, []).append(message)
    return deque(_interleave(_interleave(kinds.values()) for kinds in accounts.values()))


class MessageQueue:
    """Orders queued messages by priority and then by arrival, skipping the lanes that are at a limit."""

    def __init__(self, capacity: int, max_wait_seconds: float) -> None:
        """Create a queue that holds ``capacity`` messages, and lets them wait ``max_wait_seconds`` for a limit."""
        self._capacity, self._max_wait_seconds = capacity, max_wait_seconds
        self._lines: defaultdict[_LineKey, _Line] = defaultdict(_Line)
        """A line is deleted with its last message, because ``peek()`` and ``get_ready_at()`` assume that it has one."""
        self._started: defaultdict[_LineKey, RecentCount] = defaultdict(lambda: RecentCount(_LIMITED_SECONDS))
        self._denied_at = self._limited_since = -math.inf

    def __iter__(self) -> Iterator[QueuedMessage]:
        """Yield all queued messages, in no particular order."""
        for line in self._lines.values():
            yield from line.messages

    def add(self, messages: Iterable[QueuedMessage]) -> None:
        """Put each message in its line, behind the others of its kind."""
        mixed = set()
        for message in messages:
            key = _get_key(message)
            waiting = self._lines[key].messages
            if waiting and (waiting[-1].account, waiting[-1].kind) != (message.account, message.kind):
                mixed.add(key)
            waiting.append(message)
        for key in mixed:
            self._lines[key].messages = _arrange_turns(self._lines[key].messages)

    def add_first(self, message: QueuedMessage) -> None:
        """Put a message at the front of its line."""
        self._lines[_get_key(message)].messages.appendleft(message)

    def add_follower(self, message: QueuedMessage, earlier_id: UUID, retry_at: float) -> None:
        """Keep a message until ``retry_at``, or until ``release_followers()`` is called for the earlier message.

        If the message has just waited for another, the rest of that line moves with it, which spares each of them a
        claim. All then lose their rank, so that one person's long series does not outrank new messages.
        """
        followers = [message]
        if message.followed_id not in {None, earlier_id}:
            followers += self._lines.pop(_LineKey(message.priority, None, message.followed_id), _Line()).messages
            for each in followers:
                each.arrival = next(_ARRIVALS)
        line = self._lines[_LineKey(message.priority, None, earlier_id)]
        # This message has just found the earlier one unfinished, so the others need not ask.
        line.retry_at = retry_at
        for each in followers:
            each.follows_id = earlier_id
            line.messages.append(each)

    def release_followers(self, earlier: QueuedMessage) -> bool:
        """Let the messages that wait for this one try again. Return whether there are any."""
        line = self._lines.get(_LineKey(earlier.priority, None, earlier.id))
        if line:
            line.retry_at = 0.0
        return line is not None

    def is_at_limit(self, now: float) -> bool:
        """Return whether any line has recently found no free slot, and lets its messages wait here."""
        return self._max_wait_seconds > 0 and now - self._denied_at <= _LIMITED_SECONDS

    def get_room(self, priority: Priority, now: float) -> int:
        """Return how many more messages fit. Less urgent messages, followers and lines at a limit take no room."""
        since = now - _LIMITED_SECONDS
        lines = (
            line
            for key, line in self._lines.items()
            if key.priority <= priority and line.denied_at < since and key.follows_id is None
        )
        return max(0, self._capacity - sum(len(line.messages) for line in lines))

    def list_limited(self, now: float) -> list[QueuedMessage]:
        """Return the messages of the lines that are at a limit, unless they will stay only briefly."""
        if self._max_wait_seconds < 0:
            return []
        since = now - _LIMITED_SECONDS
        return [message for line in self._lines.values() if line.denied_at >= since for message in line.messages]

    def get_ready_at(self) -> float:
        """Return the time from which ``peek()`` finds a message, or infinity if the queue is empty."""
        return min((line.retry_at for line in self._lines.values()), default=math.inf)

    def peek(self, now: float, *, after: QueuedMessage | None = None) -> QueuedMessage | None:
        """Return the message to try next. ``after`` is the message that the caller has just sent."""
        best = freed = own_line = followers = None
        if after:
            freed = after.job.slot
            own_line = self._lines.get(_get_key(after))
            followers = self._lines.get(_LineKey(after.priority, None, after.id))
        for line in self._lines.values():
            # A thread that has just sent need not wait for retry_at, because it may have freed what the line needs.
            is_freed = line is own_line or line is followers or (freed and freed.covers(line.waits_for))
            if line.retry_at <= now or is_freed:
                head = line.messages[0]
                if best is None or _get_rank(head) < _get_rank(best):
                    best = head
        return best

    def pop(self, message: QueuedMessage, now: float) -> None:
        """Remove the message that ``peek()`` returned."""
        key = _get_key(message)
        line = self._lines[key]
        line.messages.popleft()
        message.followed_id, message.follows_id = message.follows_id, None
        self._started[_get_key(message)].add(1, now)
        if line.interval_seconds:
            line.retry_at = min(max(line.retry_at, now - _CATCH_UP_SECONDS), now) + line.interval_seconds
        if not line.messages:
            del self._lines[key]

    def put_back(self, message: QueuedMessage, busy: BusyError, now: float) -> list[QueuedMessage]:
        """Return a message that got no slot to the front of its line. Remove and return those that cannot wait here.

        A line keeps as many messages as it will start within the longest wait, and none once that wait is exceeded.
        """
        # pop() counted the message as started.
        self._started[_get_key(message)].add(-1, now)
        self._join_line_at_limit(message, busy)
        key = _get_key(message)
        line = self._lines[key]
        line.denied_at = now
        line.retry_at = now + min(busy.retry_after_seconds, _LONGEST_RETRY_SECONDS)
        line.waits_for = None
        line.interval_seconds = 0.0
        if busy.guessed:
            # Nobody knows when a running send will end, so retry_now() ends the wait if one does in this process.
            line.waits_for = busy.domain or busy.provider
        elif busy.pace_per_second and message.lane is not None and len(message.lane.providers) == 1:
            # Trying faster than the limit allows keeps the line marked as limited.
            line.interval_seconds = min(0.8 / busy.pace_per_second, _LONGEST_RETRY_SECONDS)
        if now - self._denied_at > _LIMITED_SECONDS:
            # The process was stalled, or its threads were busy. That time was not spent waiting for a limit.
            self._limited_since = now
        self._denied_at = now
        started_per_second = self._started[key].read(now)
        max_wait_seconds = self._get_max_wait_seconds(busy, started_per_second)
        if now - max(message.queued_at, self._limited_since) > max_wait_seconds:
            return list(self._lines.pop(key).messages)
        kept = max(self._capacity, int(started_per_second * max_wait_seconds))
        return [line.messages.pop() for _ in range(len(line.messages) - kept)]

    def retry_now(self, freed: Slot) -> None:
        """Let the lines that may be able to use a released slot try again. An unused slot also frees its rate."""
        for key, line in self._lines.items():
            has_freed_rate = not freed.is_used and key.lane is not None and freed.provider in key.lane.providers
            if has_freed_rate or freed.covers(line.waits_for):
                line.retry_at = 0.0

    def remove(self, matches: Callable[[QueuedMessage], bool]) -> list[QueuedMessage]:
        """Remove the matching messages and return them."""
        removed: list[QueuedMessage] = []
        for key, line in list(self._lines.items()):
            removed += filter(matches, line.messages)
            line.messages = deque(each for each in line.messages if not matches(each))
            if not line.messages:
                del self._lines[key]
        return removed

    def remove_line(self, message: QueuedMessage) -> list[QueuedMessage]:
        """Remove and return the other messages of the line that ``message`` came from."""
        line = self._lines.pop(_get_key(message), None)
        if line is None:
            return []
        return list(line.messages)

    def _join_line_at_limit(self, message: QueuedMessage, busy: BusyError) -> None:
        """Put a message that got no slot in the line of the limit that it has reached."""
        was_in_shared_line = message.shared_lane is not None
        needs_shared_thread = _shares_threads_of(message.lane, busy.provider)
        if needs_shared_thread == was_in_shared_line:
            self._lines[_get_key(message)].messages.appendleft(message)
            return
        moved = [message]
        if needs_shared_thread:
            # The other accounts would follow one message at a time, and each would rearrange the turns.
            for key, line in list(self._lines.items()):
                is_waiting_for_own_limit = line.denied_at > -math.inf and key.lane != message.lane
                is_alike = key.priority == message.priority and _shares_threads_of(key.lane, busy.provider)
                if is_alike and not is_waiting_for_own_limit:
                    moved += self._lines.pop(key).messages
        for each in moved:
            each.shared_lane = Lane((busy.provider,)) if needs_shared_thread else None
        self.add(moved)

    def _get_max_wait_seconds(self, busy: BusyError, started_per_second: float) -> float:
        if not busy.is_learned or busy.retry_after_seconds > _LEARNED_WAIT_SECONDS:
            return self._max_wait_seconds
        if started_per_second >= _MOVING_PER_SECOND:
            return max(self._max_wait_seconds, _MOVING_LEARNED_WAIT_SECONDS)
        return max(self._max_wait_seconds, _LEARNED_WAIT_SECONDS)
