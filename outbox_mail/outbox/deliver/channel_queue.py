"""A channel's queue in a worker process, with the state of its threads and the conditions on which they wait."""

import math
import threading
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NamedTuple
from uuid import UUID

from outbox_mail.constants import Priority
from outbox_mail.outbox.deliver.delivery import DeliveryPipeline
from outbox_mail.outbox.deliver.message_queue import MessageQueue, QueuedMessage
from outbox_mail.outbox.limits.rate_limiter import LimitGroup


class Failure(NamedTuple):
    """An exception that a delivery raised."""

    at: float
    is_outage: bool


class ChannelQueue:
    """The waiting messages of one channel. Callers must hold the pool's ``lock``."""

    def __init__(
        self, pipeline: DeliveryPipeline, queue: MessageQueue, lock: threading.Lock, max_threads: int = 1
    ) -> None:
        self.pipeline = pipeline
        self.queue = queue
        self.suspects: dict[UUID, QueuedMessage] = {}
        """Suspected poison messages awaiting isolation, still unclaimed. Keyed by id to ignore republished copies."""
        self.parking_counts = Counter[Priority]()
        """The number of messages that have left the queue, and that threads are parking in the database."""
        self.overfilled: set[Priority] = set()
        """The priorities at which messages were queued although there was no room."""
        self._room_found_at: dict[Priority, float] = {}
        self._submitters: dict[Priority, list[object]] = {priority: [] for priority in Priority}
        """A token for each caller that waits for room, in order of arrival."""
        self.max_threads = max_threads
        self.thread_count = 0
        self.waking_count = 0
        """The number of threads that have been started or woken, and have yet to look at the queue."""
        self.idle_threads: dict[threading.Condition, None] = {}
        """The condition on which each idle thread waits, in the order in which they became idle."""
        self.not_full = threading.Condition(lock)
        self.wake_at = math.inf
        """The time at which an idle thread will look at the queue again without being notified."""
        self.failure: Failure | None = None
        """Set if the latest delivery raised an exception, or if the channel could not start its first thread."""

    def has_room(self, priority: Priority) -> bool:
        """Return whether another message of this priority fits."""
        # Otherwise a worker would fetch a limited backlog faster than it can park it. Each batch would occupy
        # two threads, and would wait for a database connection ahead of other messages' claims.
        return self.queue.get_room(priority, time.monotonic()) > self.parking_counts[priority]

    def wait_for_room(self, priority: Priority, timeout_seconds: float, is_stopping: Callable[[], bool]) -> None:
        """Wait for room at this priority, or mark it as overfilled once no caller has got any for the timeout.

        A worker with an overfilled priority listens to its other Celery queues. If that happened whenever a backlog
        made tasks wait, the busiest workers would take urgent tasks from idle ones.
        """
        started_at, submitters, own = time.monotonic(), self._submitters[priority], object()
        submitters.append(own)
        try:
            # Woken threads get the lock in any order, so a backlog's later tasks could otherwise keep passing this one.
            while submitters[0] is not own or not self.has_room(priority):
                waiting_since = max(started_at, self._room_found_at.get(priority, started_at))
                seconds = waiting_since + timeout_seconds - time.monotonic()
                if seconds <= 0 or is_stopping():
                    self.overfilled.add(priority)
                    return
                self.not_full.wait(seconds)
            self._room_found_at[priority] = time.monotonic()
        finally:
            submitters.remove(own)
            self.not_full.notify_all()

    def needs_thread(self) -> bool:
        """Return whether a message is or becomes ready before any idle thread will look at the queue again."""
        return self.queue.get_ready_at() < self.wake_at

    def wake_idle_thread(self) -> None:
        """Wake the thread that became idle last. Waking the oldest would let a trickle of messages keep all alive."""
        wakeup, _ = self.idle_threads.popitem()
        self.waking_count += 1
        wakeup.notify()

    def wait_while_idle(self, wakeup: threading.Condition, timeout_seconds: float | None) -> None:
        """Block the calling thread on its own condition, until it is woken or the timeout expires."""
        self.idle_threads[wakeup] = None
        wakeup.wait(timeout_seconds)
        # The result of wait() would miss a notification that arrived just after the timeout.
        if wakeup in self.idle_threads:
            del self.idle_threads[wakeup]
        else:
            self.waking_count -= 1

    def wait_until_ready(self, wakeup: threading.Condition) -> None:
        """Block until a queued message may be ready. Meanwhile, no other thread needs to watch the clock."""
        ready_at = self.wake_at = self.queue.get_ready_at()
        self.wait_while_idle(wakeup, max(0.0, ready_at - time.monotonic()))
        # Another thread may have taken over, to wait for an earlier time.
        if self.wake_at == ready_at:
            self.wake_at = math.inf

    def pop_message(self, message: QueuedMessage, now: float) -> None:
        """Remove the message that ``queue.peek()`` returned."""
        self.queue.pop(message, now)
        if self.queue.get_room(message.priority, now):
            # Wake all submitters: the first may have lower-priority ids that do not fit yet.
            self.not_full.notify_all()


@dataclass(slots=True, eq=False)
class WorkerState:
    """The state of one thread of the pool. Only that thread changes it."""

    channel: ChannelQueue
    wakeup: threading.Condition
    message: QueuedMessage | None = None
    next_message: QueuedMessage | None = None
    """The message that was reserved, and possibly claimed, while the current one was being recorded."""
    overflow: list[tuple[list[QueuedMessage], LimitGroup]] = field(default_factory=list)
    """The messages to park behind a limit once the current message is recorded."""
