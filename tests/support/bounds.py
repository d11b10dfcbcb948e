"""Limit a test's resources with ``@pytest.mark.bounds(cpu_seconds=…, memory_mb=…)``.

The limits cover the test process and its Python subprocesses, but not PostgreSQL or Redis. ``-m bounds`` runs all
such tests.
"""

import os
import resource
import signal
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, suppress
from pathlib import Path
from typing import Any, Final

import pytest

from tests.support.cpu import slowness

_TICKS: Final = os.sysconf("SC_CLK_TCK")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Iterator[None]:
    """Run a test within its bounds, if it has any."""
    marked = item.get_closest_marker("bounds")
    with _at_most(**marked.kwargs) if marked else nullcontext():
        return (yield)


@contextmanager
def _at_most(*, cpu_seconds: float, memory_mb: int) -> Iterator[None]:
    """Limit the total CPU time, and each process's memory growth (from zero for a new process)."""
    had_bytes, began_at, largest_bytes = _peaks(forget=True), _cpu_seconds(), _largest_ended()
    with _this_process_at_most(cpu_seconds, memory_mb):
        yield
    spent = _cpu_seconds() - began_at
    if spent > cpu_seconds and spent > cpu_seconds * slowness():
        pytest.fail(f"with its programs it took {spent:.1f} s of processor time, not {cpu_seconds}")
    took_bytes = [peak - had_bytes.get(program, 0) for program, peak in _peaks().items()]
    # For exited children, the kernel reports only the largest peak, and each began as a fork of this process.
    if _largest_ended() > max(largest_bytes, resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024):
        took_bytes.append(_largest_ended())
    if max(took_bytes, default=0) > memory_mb * 1_000_000:
        pytest.fail(f"one of its programs took {max(took_bytes) // 1_000_000} MB, not {memory_mb}")


@contextmanager
def _this_process_at_most(cpu_seconds: float, memory_mb: int) -> Iterator[None]:
    """Fail the test at the CPU limit, and raise ``MemoryError`` at the memory limit."""
    began_at = time.process_time()

    def stop(*_: Any) -> None:
        spent, may_be = time.process_time() - began_at, cpu_seconds * slowness()
        if spent < may_be:
            signal.setitimer(signal.ITIMER_PROF, may_be - spent)
        else:
            pytest.fail(f"it took more than {cpu_seconds} s of processor time")

    # The sixth field is the data size in pages. It excludes address space that threads only reserve.
    has_bytes = int(Path("/proc/self/statm").read_text().split()[5]) * resource.getpagesize()
    memory = resource.getrlimit(resource.RLIMIT_DATA)
    before = signal.signal(signal.SIGPROF, stop)
    resource.setrlimit(resource.RLIMIT_DATA, (has_bytes + memory_mb * 1_000_000, memory[1]))
    signal.setitimer(signal.ITIMER_PROF, cpu_seconds)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_PROF, 0)
        signal.signal(signal.SIGPROF, before)
        resource.setrlimit(resource.RLIMIT_DATA, memory)


def _programs(parent: str = "self") -> Iterator[Path]:
    """Yield the ``/proc`` directory of each descendant Python process."""
    for children in Path(f"/proc/{parent}/task").glob("*/children"):
        # Threads and processes can exit during the scan.
        with suppress(OSError):
            for pid in children.read_text().split():
                yield from _programs(pid)
                with suppress(OSError):
                    if Path(f"/proc/{pid}/exe").samefile(sys.executable):
                        yield Path(f"/proc/{pid}")


def _peaks(*, forget: bool = False) -> dict[Path, int]:
    """Return each subprocess's peak memory in bytes, resetting it first if ``forget`` is true."""
    peaks = {}
    for program in _programs():
        with suppress(OSError):
            if forget:
                (program / "clear_refs").write_text("5")
            _, found, rest = (program / "status").read_text().partition("VmHWM:")
            if found:
                peaks[program] = int(rest.split()[0]) * 1024
    return peaks


def _largest_ended() -> int:
    return resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss * 1024


def _cpu_seconds() -> float:
    """Return the CPU time of this process and its running and exited subprocesses."""
    ended = resource.getrusage(resource.RUSAGE_CHILDREN)
    ticks = 0
    for program in _programs():
        with suppress(OSError):
            # These are utime, stime, cutime and cstime; see proc(5).
            ticks += sum(map(int, (program / "stat").read_text().rpartition(")")[2].split()[11:15]))
    return time.process_time() + ended.ru_utime + ended.ru_stime + ticks / _TICKS
