"""Lets a periodic job compute in a worker process without holding up the threads that send messages.

A sender needs the interpreter lock after each of its many network calls. A thread that only computes keeps that lock
for a whole switch interval each time, which reduces a sender to a few messages a second.
"""

import time
from collections.abc import Iterable, Iterator
from typing import Final

_MIN_SHARE: Final = 0.25
"""The share of the elapsed time that the job may always use, so that it also finishes in a saturated worker."""


def iterate_cooperatively[T](items: Iterable[T]) -> Iterator[T]:
    """Yield the items, and let the threads that are waiting to run go first after each one."""
    started_at, cpu_started_at = time.monotonic(), time.thread_time()
    for item in items:
        yield item
        if time.thread_time() - cpu_started_at > _MIN_SHARE * (time.monotonic() - started_at):
            time.sleep(0)
