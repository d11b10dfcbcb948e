"""Bounds on CPU time that mean the same on a slow machine."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

_USUAL_SECONDS: Final = 0.015
"""What ``slowness`` times, on a machine of 2026."""


@contextmanager
def cpu_seconds_at_most(seconds: float) -> Iterator[None]:
    """Raise ``AssertionError`` when this thread's work in the block takes longer, as a usual machine counts.

    For work that must not grow with the square of its input.
    """
    began_at = time.thread_time()
    yield
    took = time.thread_time() - began_at
    if took >= seconds and took >= seconds * (slower := slowness()):
        raise AssertionError(f"it took {took:.1f} s of CPU on a machine {slower:.1f} times as slow as usual")


def slowness() -> float:
    """How many times slower than usual this machine is right now; 1 for a quicker one.

    A virtual machine may have a third of the pace that it had a minute ago.
    """
    began_at = time.thread_time()
    total = 0
    for number in range(200_000):
        total += number * number
    return max(1.0, (time.thread_time() - began_at) / _USUAL_SECONDS)
