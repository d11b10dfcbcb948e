"""Limits the total size of the large messages that one process delivers at the same time.

No thread ever waits for the budget. A message that does not fit is set back to PENDING with a delay and joins a waiting
list, from which the process resumes it as soon as there is room. If the process stops, the relay publishes the message
after the delay.
"""

import ctypes
import gc
import sys
import threading
import time
import weakref
from bisect import bisect_left, insort
from collections.abc import Callable, Iterator
from datetime import datetime
from typing import Final, NamedTuple
from uuid import UUID

SMALL_MESSAGE_BYTES: Final = 250_000
"""Messages up to this size bypass the budget. The number of threads limits their memory use."""
_MIN_DELAY_SECONDS: Final = 5.0
_DELAY_PER_POSITION_SECONDS: Final = 0.1
"""Messages far down the list return later, so that a backlog does not keep the workers busy postponing it."""
_MAX_WAITING: Final = 3000
"""The length of the waiting list. Further messages only return after their delay."""
_RESUME_TIMEOUT_SECONDS: Final = 2.0
"""How long room is kept for a resumed message, which another worker may take. A late message keeps its rank."""
_M_TRIM_THRESHOLD: Final = -1
_M_MMAP_THRESHOLD: Final = -3
_MMAP_THRESHOLD_BYTES: Final = 1 << 19
_MAX_RETAINED_BYTES: Final = 5_000_000

ClaimKey = tuple[UUID, int]
"""The id of a message and the number of its claim, which together identify one delivery."""


class BudgetRequest(NamedTuple):
    """A request to reserve bytes for delivering one message. Requests sort by priority, then by message age."""

    priority: int
    created_at: datetime
    id: UUID
    claims: int
    size_bytes: int

    @property
    def key(self) -> ClaimKey:
        """The delivery that makes the request."""
        return self.id, self.claims


class BudgetExceededError(Exception):
    """Raised when a message must wait for other large messages. ``delay_seconds`` is how long to postpone it."""

    def __init__(self, request: BudgetRequest, delay_seconds: float) -> None:
        super().__init__(
            f"the message has {request.size_bytes} bytes and is waiting for other large messages to be sent. "
            "To send more at once, raise OUTBOX_MAIL_MAX_IN_FLIGHT_BYTES"
        )
        self.request, self.delay_seconds = request, delay_seconds


class ByteBudget:
    """Limits the total size of the large messages that a process delivers at the same time. Thread-safe."""

    def __init__(self, limit_bytes: int, *, clock: Callable[[], float] = time.monotonic) -> None:
        self._limit_bytes, self._clock = limit_bytes, clock
        self._lock = threading.Lock()
        self._reserved_bytes: dict[ClaimKey, int] = {}
        self._waiting: list[BudgetRequest] = []
        self._resumed_at: dict[UUID, float] = {}
        self._watched: dict[ClaimKey, weakref.ref[object]] = {}
        self._retained_bytes = 0
        self._collection_lock = threading.Lock()

    def reserve(self, request: BudgetRequest) -> None:
        """Reserve the requested bytes for the request's claim, or raise ``BudgetExceededError`` if they do not fit.

        Waiting requests that sort before this one count as reserved, so that small messages cannot starve a larger one.
        A request larger than the whole budget is granted once it is the oldest and nothing else is reserved.
        """
        with self._lock:
            self._remove(request.id)
            self._remove_overdue()
            position = bisect_left(self._waiting, request)
            taken_bytes = sum(size for owner, size in self._reserved_bytes.items() if owner != request.key)
            taken_bytes += sum(each.size_bytes for each in self._waiting[:position])
            if not self._has_room(taken_bytes, request):
                raise BudgetExceededError(request, _MIN_DELAY_SECONDS + position * _DELAY_PER_POSITION_SECONDS)
            self._reserved_bytes[request.key] = request.size_bytes

    def watch(self, key: ClaimKey, prepared: object) -> None:
        """Track a claim's prepared message, so that ``release()`` can check that its memory was freed."""
        if key in self._reserved_bytes:
            self._watched[key] = weakref.ref(prepared)

    def release(self, key: ClaimKey) -> None:
        """End a claim's reservation, if it has one."""
        size_bytes = self._reserved_bytes.get(key)
        if size_bytes:
            self._collect_if_retained(key, size_bytes)
            with self._lock:
                del self._reserved_bytes[key]

    def add_waiting(self, request: BudgetRequest) -> None:
        """Add a request that did not fit in the budget to the waiting list.

        The caller must first set the message back to PENDING.
        """
        with self._lock:
            insort(self._waiting, request)
            del self._waiting[_MAX_WAITING:]

    def has_waiting(self) -> bool:
        """Return whether any request is waiting for room, or has been resumed but not yet delivered."""
        return bool(self._waiting or self._resumed_at)

    def discard_resumed(self, id_: UUID) -> None:
        """Free the bytes set aside by ``resume_waiting()`` if a delivery ended without calling ``reserve()``."""
        if id_ in self._resumed_at:
            with self._lock:
                self._remove(id_)

    def resume_waiting(self, make_due: Callable[[BudgetRequest], bool]) -> Iterator[BudgetRequest]:
        """Yield the waiting requests that now fit, and set their bytes aside for the next ``reserve()`` call.

        The ``make_due`` callback must make the postponed message due immediately. If the callback returns False, the
        message is no longer waiting and its request is dropped.
        """
        while self._waiting:
            request = self._mark_next_resumed()
            if request is None:
                return
            if make_due(request):
                yield request
            else:
                with self._lock:
                    self._remove(request.id)

    def _collect_if_retained(self, key: ClaimKey, size_bytes: int) -> None:
        """Run the garbage collector once the finished messages that are still in memory reach a size limit.

        The traceback of a failed send usually forms a reference cycle. Python schedules collections by the number of
        objects, not by their size, so hundreds of messages could accumulate.
        """
        watched = self._watched.pop(key, None)
        if watched is not None and watched() is None:
            return
        with self._collection_lock:
            self._retained_bytes += size_bytes
            if self._retained_bytes >= _MAX_RETAINED_BYTES:
                self._retained_bytes = 0
                gc.collect()

    def _mark_next_resumed(self) -> BudgetRequest | None:
        with self._lock:
            self._remove_overdue()
            taken_bytes = sum(self._reserved_bytes.values())
            for request in self._waiting:
                if not self._has_room(taken_bytes, request):
                    break
                if request.id not in self._resumed_at:
                    self._resumed_at[request.id] = self._clock()
                    return request
                taken_bytes += request.size_bytes
        return None

    def _has_room(self, taken_bytes: int, request: BudgetRequest) -> bool:
        return not taken_bytes or taken_bytes + request.size_bytes <= self._limit_bytes

    def _remove_overdue(self) -> None:
        cutoff = self._clock() - _RESUME_TIMEOUT_SECONDS
        overdue = [id_ for id_, resumed_at in self._resumed_at.items() if resumed_at < cutoff]
        for id_ in overdue:
            self._remove(id_)

    def _remove(self, id_: UUID) -> None:
        self._resumed_at.pop(id_, None)
        self._waiting = [each for each in self._waiting if each.id != id_]


def limit_malloc_retention() -> None:
    """Configure glibc to return large memory blocks to the operating system when they are freed.

    By default, glibc keeps freed blocks of up to 32 MB in per-thread arenas, so memory use would grow with the number
    of threads that have ever sent a large message. With 48 arenas and 10 MB emails, this setting halves peak memory
    use.
    """
    if sys.platform == "linux":
        mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
        if mallopt:
            mallopt(_M_MMAP_THRESHOLD, _MMAP_THRESHOLD_BYTES)
            mallopt(_M_TRIM_THRESHOLD, 2 * _MMAP_THRESHOLD_BYTES)
