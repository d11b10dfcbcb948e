"""Control ``time.monotonic()``, so that a deadline expires at a chosen step however slow the machine is."""

import socket
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any, Final
from unittest import mock

_MAX_WAIT_SECONDS: Final = 60.0
_read_real_clock = time.monotonic
_connect = socket.socket.connect


@contextmanager
def freeze_clock(elapsed_seconds: Callable[[], float] = lambda: 0) -> Iterator[None]:
    """Make ``time.monotonic()`` return the time at which the block began, plus ``elapsed_seconds()``."""
    began_at = _read_real_clock()

    def read_clock() -> float:
        return began_at + elapsed_seconds()

    with (
        mock.patch.object(time, "monotonic", read_clock),
        mock.patch.object(socket.socket, "connect", _connect_with_long_timeout),
    ):
        yield


def freeze_clock_until(condition: Callable[[], object]) -> AbstractContextManager[None]:
    """Stop ``time.monotonic()`` until ``condition()`` is true. It must then stay true."""
    began_at = _read_real_clock()

    def measure_elapsed_seconds() -> float:
        seconds = _read_real_clock() - began_at
        if condition() or seconds > _MAX_WAIT_SECONDS:
            return seconds
        return 0

    return freeze_clock(measure_elapsed_seconds)


def _connect_with_long_timeout(self: socket.socket, address: Any) -> None:
    """Connect with a long timeout, because socket timeouts follow the real clock."""
    timeout_seconds = self.gettimeout()
    if timeout_seconds:
        self.settimeout(_MAX_WAIT_SECONDS)
    try:
        _connect(self, address)
    finally:
        self.settimeout(timeout_seconds)
