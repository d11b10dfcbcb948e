"""Limits the connections that idle accounts hold."""

from __future__ import annotations

import threading
from collections.abc import Container, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from time import monotonic
from typing import Final, Protocol

IDLE_SECONDS: Final = 2.0
"""The time without a send after which an account's connections are closed."""
_MAX_CONNECTIONS: Final = 300
"""Above this total, idle accounts are disconnected early. A process is often limited to 1,024 file descriptors."""


class Connectable(Protocol):
    """The client of one account, which connects whenever it needs to."""

    def close_surplus(self, idle_seconds: float) -> None:
        """Close the connections that an active account no longer needs."""

    def close(self) -> None:
        """Close the connections that are not in use, without waiting for the server."""


@dataclass(slots=True)
class _Usage:
    senders: int = 0
    connections: int = 0
    """The highest number of concurrent senders, which is the most connections that the client can have."""
    used_at: float = 0.0


class AccountConnections:
    """Tracks the clients that may have connections, even if their settings have been replaced. Thread-safe."""

    def __init__(self) -> None:
        self._connected: dict[Connectable, _Usage] = {}
        """The least recently used client comes first."""
        self._connections = 0
        self._lock = threading.Lock()

    @contextmanager
    def use(self, client: Connectable) -> Iterator[None]:
        """Count the client as sending inside the ``with`` block."""
        with self._lock:
            usage = self._connected[client] = self._connected.pop(client, _Usage())
            usage.senders += 1
            if usage.senders > usage.connections:
                usage.connections += 1
                self._connections += 1
        try:
            if self._connections > _MAX_CONNECTIONS:
                self._disconnect_unused(IDLE_SECONDS)
            yield
        finally:
            with self._lock:
                usage.senders -= 1
                usage.used_at = monotonic()

    def close_idle(self) -> Container[object]:
        """Close idle connections, and return the clients that may still have some."""
        self._disconnect_unused(IDLE_SECONDS)
        with self._lock:
            connected = set(self._connected)
        for client in connected:
            client.close_surplus(IDLE_SECONDS)
        return connected

    def close(self) -> None:
        """Close the connections of all accounts that are not sending."""
        self._disconnect_unused(0)

    def _disconnect_unused(self, idle_seconds: float) -> None:
        """Close the clients that have been idle for this long, and further idle ones if there are too many."""
        unused = []
        with self._lock:
            cutoff_at = monotonic() - idle_seconds
            for client, usage in list(self._connected.items()):
                if not usage.senders and (usage.used_at <= cutoff_at or self._connections > _MAX_CONNECTIONS):
                    self._connections -= self._connected.pop(client).connections
                    unused.append(client)
        # A sender may take one of these clients meanwhile. Closing leaves a connection that is in use alone.
        for client in unused:
            client.close()
