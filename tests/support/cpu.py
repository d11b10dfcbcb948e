"""CPU time limits that scale with the machine's speed."""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

_USUAL_SECONDS: Final = 0.015
"""The duration of the calibration loop on the reference machine."""


@contextmanager
def cpu_seconds_at_most(seconds: float) -> Iterator[None]:
    """Raise ``AssertionError`` if the block exceeds a scaled CPU time limit. Used to detect quadratic work."""
    began_at = time.thread_time()
    yield
    took = time.thread_time() - began_at
    if took >= seconds and took >= seconds * (slower := slowness()):
        raise AssertionError(f"it took {took:.1f} s of CPU on a machine {slower:.1f} times as slow as usual")


def slowness() -> float:
    """Return how many times slower this machine currently is than the reference, and at least 1.

    A virtual machine's speed can change threefold within a minute.
    """
    began_at = time.thread_time()
    total = 0
    for number in range(200_000):
        total += number * number
    return max(1.0, (time.thread_time() - began_at) / _USUAL_SECONDS)
