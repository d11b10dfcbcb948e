"""Limits the number of connections in use, and decides which waiting thread gets the next one."""

import threading
from collections import deque


class ConnectionQuota:
    """A semaphore that serves threads in order of arrival, urgent ones first. Thread-safe.

    ``threading.Semaphore`` lets a running thread pass the waiting ones, so one of them can wait indefinitely.
    """

    def __init__(self, size: int) -> None:
        self._free = size
        self._lock = threading.Lock()
        self._urgent: deque[threading.Event] = deque()
        self._others: deque[threading.Event] = deque()

    def acquire(self, timeout_seconds: float, *, is_urgent: bool = False) -> bool:
        """Wait for a free connection. Return False if the timeout expires first."""
        waiters = self._urgent if is_urgent else self._others
        with self._lock:
            if self._free:
                self._free -= 1
                return True
            turn = threading.Event()
            waiters.append(turn)
        try:
            turn.wait(timeout_seconds)
        except BaseException:
            # A signal handler can raise here, as Celery's time limits do.
            if self._stop_waiting(waiters, turn):
                self.release()
            raise
        return self._stop_waiting(waiters, turn)

    def release(self) -> None:
        """Pass a connection to the next waiting thread, or free it."""
        with self._lock:
            waiters = self._urgent or self._others
            if waiters:
                waiters.popleft().set()
            else:
                self._free += 1

    def _stop_waiting(self, waiters: deque[threading.Event], turn: threading.Event) -> bool:
        """Stop waiting, and return whether this thread was given a connection."""
        with self._lock:
            if not turn.is_set():
                waiters.remove(turn)
            return turn.is_set()
