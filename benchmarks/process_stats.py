"""What processes and their children have cost so far, what the host took, and having processes stand still."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

_TICKS = os.sysconf("SC_CLK_TCK")


def family(pid: int) -> list[int]:
    """The process and its descendants."""
    return [pid, *(each for child in _children(pid) for each in family(child))]


def hold(pids: Iterable[int]) -> None:
    """Stop all families where they are, parents first, so that none makes another child. ``proceed`` ends it."""
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
        hold(_children(pid))


def proceed(pids: Iterable[int]) -> None:
    """Let families that are held go on."""
    for pid in pids:
        # Parents last: what they don't know of yet, they have not waited for.
        for each in reversed(family(pid)):
            os.kill(each, signal.SIGCONT)


def kill(pid: int) -> None:
    """End a family by force, held or not; the parent first, so that it replaces none."""
    for each in family(pid):
        with suppress(ProcessLookupError):
            os.kill(each, signal.SIGKILL)


def cpu_seconds(pids: Iterable[int]) -> float:
    """User and system time of all families, with that of children that ended and were waited for."""
    total = 0
    for pid in pids:
        for each in family(pid):
            try:
                fields = Path(f"/proc/{each}/stat").read_text().rpartition(")")[2].split()
            except OSError:
                continue
            total += sum(int(field) for field in fields[11:15])
    return total / _TICKS


def stolen_seconds() -> float:
    """What the host of a virtual machine has given to others while a processor here had work, in steps of 10 ms."""
    return int(Path("/proc/stat").read_text().split(maxsplit=9)[8]) / _TICKS


def pss_bytes(pids: Iterable[int]) -> int:
    """Memory of all families, what is shared divided by who shares it."""
    total = 0
    for pid in pids:
        for each in family(pid):
            try:
                rollup = Path(f"/proc/{each}/smaps_rollup").read_text()
            except OSError:
                continue
            total += next(int(line.split()[1]) for line in rollup.splitlines() if line.startswith("Pss:")) * 1024
    return total


def _children(pid: int) -> list[int]:
    try:
        # Each thread has children of its own.
        threads = list(Path(f"/proc/{pid}/task").iterdir())
        return [int(each) for thread in threads for each in (thread / "children").read_text().split()]
    except OSError:
        return []
