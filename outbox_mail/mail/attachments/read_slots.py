"""Limit the concurrent reads from an attachment store, so that a store that hangs cannot occupy every thread."""

import math
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from outbox_mail.errors import AttachmentError, ErrorClass
from outbox_mail.mail.attachments.store_interface import FileTooLargeError

STALL_SECONDS: Final = 5.0
"""The time without any response from a store after which other emails stop waiting for a slot."""
_MAX_RETRY_SECONDS: Final = 60.0


class ReadSlots:
    """The slots for concurrent reads from one attachment store. Thread-safe."""

    def __init__(self, count: float = math.inf) -> None:
        self._count = count
        self._used = 0
        self._released = threading.Condition()
        self._silent_since = 0.0
        """The time of the store's latest response, or of the first read after an idle period."""

    @contextmanager
    def acquire(self, deadline: float | None) -> Iterator[None]:
        """Hold a slot, waiting for one only until ``deadline`` and only while the store responds to other reads.

        Raises a retryable ``AttachmentError`` if no slot becomes free.
        """
        with self._released:
            self._wait_for_slot(math.inf if deadline is None else deadline)
            if not self._used:
                self._silent_since = time.monotonic()
            self._used += 1
        has_responded = False
        try:
            yield
            has_responded = True
        except FileNotFoundError, FileTooLargeError:
            has_responded = True
            raise
        finally:
            with self._released:
                self._used -= 1
                if has_responded:
                    self._silent_since = time.monotonic()
                self._released.notify()

    def _wait_for_slot(self, deadline: float) -> None:
        while self._used >= self._count:
            now = time.monotonic()
            if (seconds := min(self._silent_since + STALL_SECONDS, deadline) - now) <= 0:
                raise AttachmentError(
                    "attachment_store_unavailable",
                    "the store has not answered earlier reads yet. Check whether it is reachable or responding slowly",
                    error_class=ErrorClass.UNAVAILABLE,
                    retry_after_seconds=min(max(now - self._silent_since, STALL_SECONDS), _MAX_RETRY_SECONDS),
                )
            self._released.wait(seconds)
