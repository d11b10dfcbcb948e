"""Returns the memory of finished large messages to the operating system."""

from __future__ import annotations

import ctypes
import gc
import sys
import threading
import weakref
from collections.abc import Hashable
from typing import Final

_M_TRIM_THRESHOLD: Final = -1
_M_MMAP_THRESHOLD: Final = -3
_MMAP_THRESHOLD_BYTES: Final = 1 << 19
_MAX_RETAINED_BYTES: Final = 5_000_000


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


class CycleCollector:
    """Runs the garbage collector when reference cycles keep finished messages in memory. Thread-safe.

    The traceback of a failed send usually forms such a cycle. Python schedules collections by the number of objects,
    not by their size, so hundreds of messages could accumulate.
    """

    def __init__(self) -> None:
        self._watched: dict[Hashable, weakref.ref[object]] = {}
        self._retained_bytes = 0
        self._lock = threading.Lock()

    def watch(self, key: Hashable, prepared: object) -> None:
        """Keep a weak reference to the prepared message of the delivery that ``key`` identifies."""
        self._watched[key] = weakref.ref(prepared)

    def collect_if_retained(self, key: Hashable, size_bytes: int) -> None:
        """Run the garbage collector once the finished messages that are still in memory reach a size limit.

        ``size_bytes`` is added to the total unless the message watched under ``key`` has already been freed.
        """
        watched = self._watched.pop(key, None)
        if watched is not None and watched() is None:
            return
        with self._lock:
            self._retained_bytes += size_bytes
            if self._retained_bytes >= _MAX_RETAINED_BYTES:
                self._retained_bytes = 0
                gc.collect()
