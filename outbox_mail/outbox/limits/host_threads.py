"""Keeps the accounts on one host from taking more than half of the threads that accounts share.

An account's host is known only once its settings have been read. An account that finds its host full is remembered, so
that the rest of its backlog waits for the host without a lookup for each message. The memory soon expires, because the
account may move to another host.
"""

from __future__ import annotations

import threading
import time
from collections import Counter
from collections.abc import Mapping
from typing import Final, NamedTuple

from outbox_mail.outbox.accounts import parse_provider_name

_REMEMBER_SECONDS: Final = 5.0


class _FullHost(NamedTuple):
    host: str
    expires_at: float


class HostThreads:
    """Counts the threads of a process that are sending to each host. Thread-safe."""

    def __init__(self, shared_threads: Mapping[str, int]) -> None:
        """``shared_threads`` has the threads that the accounts of each configured provider share."""
        self._shared_threads = shared_threads
        self._threads = Counter[tuple[str, str]]()
        self._full_hosts: dict[str, _FullHost] = {}
        self._lock = threading.Lock()

    def get_full_host(self, provider: str) -> str | None:
        """Return the host that the account's provider has recently found full, if any."""
        found = self._full_hosts.get(provider)
        return found.host if found and time.monotonic() < found.expires_at else None

    def remember_full_host(self, provider: str, host: str) -> None:
        """Make the account's next messages wait for the host without a lookup."""
        self._full_hosts[provider] = _FullHost(host, time.monotonic() + _REMEMBER_SECONDS)

    def forget_full_host(self, provider: str) -> None:
        """Note that the account has moved."""
        self._full_hosts.pop(provider, None)

    def try_add_thread(self, provider: str, host: str) -> bool:
        """Count one more thread for the host, or return False if it already has its half."""
        shared_name = parse_provider_name(provider).provider
        with self._lock:
            if self._threads[shared_name, host] >= self._shared_threads[shared_name] // 2:
                return False
            self._threads[shared_name, host] += 1
            return True

    def remove_thread(self, provider: str, host: str) -> None:
        """Undo ``try_add_thread()``."""
        key = parse_provider_name(provider).provider, host
        with self._lock:
            self._threads[key] -= 1
            if not self._threads[key]:
                del self._threads[key]
