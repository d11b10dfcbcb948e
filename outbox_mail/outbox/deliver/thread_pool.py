"""The threads that deliver: a fixed number of them, with one queue of ids for each priority."""

from __future__ import annotations

import gc
import logging
import math
import sys
import threading
import time
import traceback
from collections import deque
from collections.abc import Sequence
from functools import partial
from itertools import chain, groupby
from typing import Final, NamedTuple
from uuid import UUID

from outbox_mail.constants import Priority
from outbox_mail.errors import DatabaseUnavailableError, cause_of
from outbox_mail.outbox.deliver.delivery import Delivery, Met
from outbox_mail.outbox.deliver.poison_isolation import IsolationSchedule

_log = logging.getLogger(__name__)

AHEAD: Final = 2
"""Ids that wait for each sender. With fewer they run out while the next batch comes in."""
_SWITCH_SECONDS: Final = 0.05
"""Python's 5 ms make many threads take the interpreter from each other in the middle of a message. Each gives it up by
itself within a millisecond, whenever it talks to a server."""
_OBJECTS_PER_COLLECTION: Final = 10_000
"""What dozens of threads have in hand is more than Python's 700 objects, and none of it is garbage. To look through it
again and again would take 3 % of the processor time."""
_ISOLATION_POLL_SECONDS: Final = 0.25
"""How often idle threads check whether a delivery that they wait for has outlived its lease."""


def tune_interpreter() -> None:
    """Set Python up for a process that has dozens of senders."""
    sys.setswitchinterval(_SWITCH_SECONDS)
    gc.set_threshold(_OBJECTS_PER_COLLECTION)


class _Waiting(NamedTuple):
    delivery: Delivery
    id: UUID
    priority: Priority
    isolated: bool = False


class _Own(threading.local):
    """What a sender took for its next message."""

    following: _Waiting | None = None


class Senders:
    """Whoever has ids hands them over, of any channel; a sender that is free takes the most urgent."""

    def __init__(
        self, number: int, *, patience_seconds: float, hangs_after_seconds: float, lease_seconds: float = math.inf
    ) -> None:
        """``patience_seconds``: after so long ``hand_over`` gives up, and other workers get the ids.

        No message takes ``hangs_after_seconds``, whatever its provider and the database do. Isolation ignores a
        delivery that has been running for ``lease_seconds``.
        """
        self._patience_seconds, self._hangs_after_seconds = patience_seconds, hangs_after_seconds
        self._queues: Final[dict[Priority, deque[_Waiting]]] = {priority: deque() for priority in Priority}
        self._enough = AHEAD * number
        self._lock = threading.Lock()
        self._filled, self._has_room = threading.Condition(self._lock), threading.Condition(self._lock)
        self._parking = threading.Lock()
        self._leaving = False
        self._own = _Own()
        self._suspects: Final[dict[UUID, _Waiting]] = {}
        """Unclaimed, so no lease runs while they wait. Keyed by id, because the relay may republish them."""
        self._schedule = IsolationSchedule(lease_seconds)
        self._suspended: Final[dict[int, dict[UUID, _Waiting]]] = {}
        """The ids set aside for each suspended channel, by the ``id()`` of its delivery."""
        self._delivering: Final[dict[int, Delivery]] = {}
        """The channel of each busy thread."""
        self._replaced: Final[set[int]] = set()
        """Threads that were blocked in a suspended channel. They exit once their message is recorded."""
        self._threads: list[threading.Thread] = []
        self._start_threads(number)

    def hand_over(self, delivery: Delivery, priority: Priority, ids: Sequence[UUID]) -> None:
        """Have these delivered. Waits while enough others wait that are as urgent.

        So nobody fetches more than this process comes to soon, and other workers get the rest. When the senders are
        slow, or leave, the ids go back to the relay.
        """

        def is_ready() -> bool:
            # A task of a suspended channel must not keep one of the prefetch slots that all channels share.
            return id(delivery) in self._suspended or self._has_room_for(priority)

        with self._lock:
            self._has_room.wait_for(lambda: self._leaving or is_ready(), self._patience_seconds)
            taken = is_ready() and self._queue(delivery, priority, ids)
        if not taken:
            delivery.give_back(ids)

    def room(self) -> dict[Priority, int]:
        """How many ids of each priority the senders come to soon, beside those that wait."""
        with self._lock:
            return {
                priority: 0 if self._leaving else max(0, self._enough - self._ahead_of(priority))
                for priority in Priority
            }

    def take(self, delivery: Delivery, priority: Priority, ids: Sequence[UUID]) -> None:
        """Have these delivered, and don't wait: the caller has asked for ``room``, or has just finished one."""
        with self._lock:
            taken = self._queue(delivery, priority, ids)
        if not taken:
            delivery.give_back(ids)

    def suspend(self, delivery: Delivery) -> None:
        """Set a blocked channel's ids aside, and replace the threads that are waiting for it."""
        with self._lock:
            if self._leaving:
                return
            unclaimed = chain(self._suspects.values(), *self._queues.values())
            aside = self._suspended[id(delivery)] = {each.id: each for each in unclaimed if each.delivery is delivery}
            for id_ in aside:
                self._suspects.pop(id_, None)
            for priority, queue in self._queues.items():
                self._queues[priority] = deque(each for each in queue if each.delivery is not delivery)
            blocked = {thread for thread, each in self._delivering.items() if each is delivery} - self._replaced
            self._replaced.update(blocked)
            self._start_threads(len(blocked))
            self._has_room.notify_all()

    def is_suspended(self, delivery: Delivery) -> bool:
        """Return whether the channel is suspended."""
        return id(delivery) in self._suspended

    def resume(self, delivery: Delivery) -> None:
        """Deliver a suspended channel again. The ids set aside return to the relay, so that all workers share them."""
        with self._lock:
            aside = self._suspended.pop(id(delivery), {})
        if aside:
            # This blocks if the table is locked again, and the caller must stay free to notice that.
            threading.Thread(target=delivery.give_back, args=(list(aside),), name="unpublish", daemon=True).start()

    def doing(self) -> str | None:
        """What they do; None: one of them hangs."""
        now = time.monotonic()
        started_at = self._schedule.started_at.copy()
        busy_seconds = [now - since for thread, since in started_at.items() if thread not in self._replaced]
        if max(busy_seconds, default=0) > self._hangs_after_seconds:
            return None
        return f"delivering {len(busy_seconds)} at once" if busy_seconds else "idle"

    def leave(self) -> None:
        """Claim nothing more; what waits goes back to the relay."""
        with self._lock:
            self._leaving = True
            rest = [waiting for queue in self._queues.values() for waiting in queue]
            rest += self._suspects.values()
            rest += [waiting for aside in self._suspended.values() for waiting in aside.values()]
            self._suspended.clear()
            self._queues.clear()
            self._suspects.clear()
            self._filled.notify_all()
            self._has_room.notify_all()
        for _, group in groupby(rest, key=lambda each: id(each.delivery)):
            batch = list(group)
            batch[0].delivery.give_back([waiting.id for waiting in batch])

    def join(self) -> None:
        """Wait until what is under way is sent and written down."""
        for thread in self._threads:
            thread.join()

    def _start_threads(self, number: int) -> None:
        alive = [thread for thread in self._threads if thread.is_alive()]
        for _ in range(number):
            alive.append(threading.Thread(target=self._run, name=f"sender {len(alive) + 1}", daemon=True))
            alive[-1].start()
        self._threads = alive

    def _queue(self, delivery: Delivery, priority: Priority, ids: Sequence[UUID]) -> bool:
        """False: they leave, and nobody would come to these."""
        if id(delivery) in self._suspended:
            self._suspended[id(delivery)].update({id_: _Waiting(delivery, id_, priority) for id_ in ids})
        elif not self._leaving:
            self._queues[priority].extend(_Waiting(delivery, id_, priority) for id_ in ids)
            self._filled.notify(len(ids))
        return not self._leaving

    def _ahead_of(self, priority: Priority) -> int:
        return sum(len(queue) for each, queue in self._queues.items() if each <= priority)

    def _has_room_for(self, priority: Priority) -> bool:
        return self._ahead_of(priority) < self._enough

    def _run(self) -> None:
        thread = threading.get_ident()
        while (waiting := self._next(thread)) is not None:
            try:
                self._deliver(waiting)
            except DatabaseUnavailableError as error:
                # Nothing is lost: the row stands as it is, and the relay publishes it again.
                _log.warning("delivery_put_off", extra={"message_id": str(waiting.id), "error": cause_of(error)})
            except Exception as error:  # noqa: BLE001 - the next message is not at fault
                frames = "".join(traceback.format_tb(error.__traceback__))
                _log.error("sender_failed", extra={"exception": type(error).__name__, "traceback": frames})

    def _next(self, thread: int) -> _Waiting | None:
        if waiting := self._own.following:
            # It may be claimed already, so the thread stays in flight. Replacing a value needs no lock.
            self._schedule.started_at[thread] = time.monotonic()
            self._own.following = None
            return waiting
        with self._lock:
            self._schedule.finish(thread)
            if self._is_isolating():
                self._filled.notify_all()
            self._delivering.pop(thread, None)
            if thread in self._replaced:
                self._replaced.remove(thread)
                return None
            while not self._leaving:
                if waiting := self._start_next(thread):
                    self._delivering[thread] = waiting.delivery
                    return waiting
                self._filled.wait(_ISOLATION_POLL_SECONDS if self._is_isolating() else None)
        return None

    def _is_isolating(self) -> bool:
        return bool(self._suspects) or self._schedule.is_reserved

    def _start_next(self, thread: int) -> _Waiting | None:
        now = time.monotonic()
        priority = next((priority for priority, queue in self._queues.items() if queue), None)
        self._schedule.advance(now, has_suspects=bool(self._suspects), waiting=priority)
        if self._suspects and self._schedule.start_suspect(thread, now):
            return self._suspects.pop(min(self._suspects.values(), key=lambda suspect: suspect.priority).id)
        if priority is not None and self._schedule.start_ordinary(thread, now, priority):
            return self._most_urgent()
        return None

    def _most_urgent(self) -> _Waiting | None:
        for priority, queue in self._queues.items():
            if queue:
                waiting = queue.popleft()
                if self._has_room_for(priority):
                    # All of them: whoever has waited longest may bring less urgent ids, which have no room yet.
                    self._has_room.notify_all()
                return waiting
        return None

    def _following(self, delivery: Delivery) -> UUID | None:
        """What this sender takes next, if it is the same channel's."""
        with self._lock:
            if self._leaving or self._is_isolating() or threading.get_ident() in self._replaced:
                return None
            # Another channel's message stays queued: recording this one may block.
            head = next((queue[0] for queue in self._queues.values() if queue), None)
            if head is None or head.delivery is not delivery:
                return None
            self._own.following = self._most_urgent()
            return head.id

    def _queue_suspect(self, waiting: _Waiting) -> None:
        with self._lock:
            if not self._leaving:
                self._suspects[waiting.id] = waiting._replace(isolated=True)
                return
        waiting.delivery.give_back([waiting.id])

    def _deliver(self, waiting: _Waiting) -> None:
        delivery = waiting.delivery
        after = delivery.deliver(waiting.id, None if waiting.isolated else partial(self._following, delivery))
        if after.needs_isolation:
            self._queue_suspect(waiting)
        if after.next_in_turn is not None:
            priority, next_id = after.next_in_turn
            # Behind the others: long keys would else keep all senders for themselves.
            self.take(delivery, priority, [next_id])
        if after.met is not None:
            self._park_alike(delivery, after.met)

    def _park_alike(self, delivery: Delivery, met: Met) -> None:
        if not self._parking.acquire(blocking=False):
            # Many meet a limit at the same moment: one of them does it for all.
            return
        try:
            with self._lock:
                ids = [each.id for queue in self._queues.values() for each in queue if each.delivery is delivery]
            if parked := set(delivery.park_alike(met, ids)):
                with self._lock:
                    for priority, queue in self._queues.items():
                        self._queues[priority] = deque(waiting for waiting in queue if waiting.id not in parked)
                    self._has_room.notify_all()
        finally:
            self._parking.release()
