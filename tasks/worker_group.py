"""Shares health between the workers that one command starts, so that each can answer a probe for all of them."""

import os
import struct
import sys
import tempfile
import threading
import time
from dataclasses import dataclass
from typing import Final

from outbox_mail.telemetry.probes import HealthCheck, HealthState, get_worst_state

_RECORD: Final = struct.Struct("dq")
"""A worker's entry in the state file: the monotonic time of its report, and an index into ``_STATES``."""
_STATES: Final = tuple(HealthState)
_REPORT_SECONDS: Final = 1.0
_UNRESPONSIVE_SECONDS: Final = 10.0


def create_state_file(size: int) -> int:
    """Create an anonymous file in which ``size`` workers share their health states, and return its descriptor.

    The descriptor is inheritable, so that restarted workers can use the same file.
    """
    if sys.platform == "linux" and hasattr(os, "memfd_create"):
        # Needs no writable file system.
        fd = os.memfd_create("worker-states")
    else:
        with tempfile.TemporaryFile() as file:
            fd = os.dup(file.fileno())
    os.set_inheritable(fd, True)
    os.write(fd, _pack_record(HealthState.STARTING) * size)
    return fd


def _pack_record(state: HealthState) -> bytes:
    return _RECORD.pack(time.monotonic(), _STATES.index(state))


@dataclass(frozen=True, slots=True)
class WorkerGroup:
    """The worker processes that one supervisor manages.

    ``state_fd`` is the descriptor of the file in which they share their health states, or None if the HTTP health
    probes are disabled.
    """

    size: int = 1
    state_fd: int | None = None

    def share_health(self, number: int, check: HealthCheck, *, stale_seconds: float) -> HealthCheck:
        """Start writing the result of ``check`` to the shared state file, as the health of worker ``number``.

        Return a health check that reports the worst state of all workers in the group.
        """
        fd = self.state_fd
        if fd is None:
            return check

        def report_state() -> None:
            while True:
                os.pwrite(fd, _pack_record(check()), (number - 1) * _RECORD.size)
                time.sleep(_REPORT_SECONDS)

        def get_state(reported_at: float, index: int) -> HealthState:
            overdue_seconds = time.monotonic() - reported_at - _REPORT_SECONDS
            if overdue_seconds > stale_seconds:
                return HealthState.HUNG
            if overdue_seconds > _UNRESPONSIVE_SECONDS:
                return HealthState.UNRESPONSIVE
            return _STATES[index]

        def check_group() -> HealthState:
            records = _RECORD.iter_unpack(os.pread(fd, self.size * _RECORD.size, 0))
            return get_worst_state(get_state(*record) for record in records)

        threading.Thread(target=report_state, name="health", daemon=True).start()
        return check_group
