"""Keeps the accounts on one host from taking more than half of the threads that accounts share.

The last quarter of that half goes only to accounts without a thread, so a few that hang do not stop their neighbours.

An account's host is known only once its settings have been read. An account that is denied a thread is remembered, so
that the rest of its backlog waits without a lookup for each message. The memory soon expires, because the account may
move to another host.
"""

from __future__ import annotations

import threading
import time
from collections import Counter
from collections.abc import Mapping
from typing import Final, NamedTuple

from outbox_mail.outbox.accounts import format_host_name, parse_provider_name

_REMEMBER_SECONDS: Final = 5.0


class _Denial(NamedTuple):
    host: str
    expires_at: float


class HostThreads:
    """Counts the threads of a process that are sending to each host. Thread-safe."""

    def __init__(self, shared_threads: Mapping[str, int]) -> None:
        """``shared_threads`` has the threads that the accounts of each configured provider share."""
        self._shared_threads = shared_threads
        self._threads: dict[str, Counter[str]] = {}
        """The threads of each account's provider, by the name of its host's limit."""
        self._denials: dict[str, _Denial] = {}
        self._lock = threading.Lock()

    def get_busy_host(self, provider: str) -> str | None:
        """Return the host at which the account's provider has recently been denied a thread, if any."""
        denial = self._denials.get(provider)
        return denial.host if denial and time.monotonic() < denial.expires_at else None

    def remember_busy_host(self, provider: str, host: str) -> None:
        """Make the account's next messages wait for the host without a lookup."""
        self._denials[provider] = _Denial(host, time.monotonic() + _REMEMBER_SECONDS)

    def forget_busy_host(self, provider: str) -> None:
        """Note that the account has moved."""
        self._denials.pop(provider, None)

    def is_full(self, provider: str, host: str) -> bool:
        """Return whether the host has all of its threads."""
        with self._lock:
            return self._threads.get(format_host_name(provider, host), Counter()).total() >= self._get_limit(provider)

    def try_add_thread(self, provider: str, host: str) -> bool:
        """Count one more thread for the account at its host, or return False if it may not have one."""
        most = self._get_limit(provider)
        with self._lock:
            threads = self._threads.setdefault(format_host_name(provider, host), Counter())
            if threads[provider]:
                most -= max(1, most // 4)
            if threads.total() >= most:
                return False
            threads[provider] += 1
            return True

    def remove_thread(self, provider: str, host: str) -> None:
        """Undo ``try_add_thread()``."""
        name = format_host_name(provider, host)
        with self._lock:
            threads = self._threads[name]
            threads[provider] -= 1
            if not threads[provider]:
                del threads[provider]
            if not threads:
                del self._threads[name]

    def _get_limit(self, provider: str) -> int:
        return self._shared_threads[parse_provider_name(provider).provider] // 2
