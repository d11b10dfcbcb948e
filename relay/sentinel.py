"""Follows a Redis Sentinel failover even if the old master never closes its connections.

redis-py asks Sentinel for the master only when it connects. If the master freezes or its host disappears, each open
connection has to time out in turn, which takes a worker almost a minute. Instead, one thread per process polls Sentinel
and shuts down the sockets to a replaced master. Their users get a connection error and reconnect.
"""

import logging
import os
import socket
import threading
import time
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final
from weakref import WeakKeyDictionary

import redis
from redis.sentinel import MasterNotFoundError, Sentinel

Address = tuple[str, int]

_POLL_SECONDS: Final = 1.0

_log = logging.getLogger(__name__)


class MasterWatcher:
    """Tracks the address of the Redis master that Sentinel reports, and this process's sockets to that master."""

    def __init__(self, sentinels: tuple[Address, ...], name: str, options: Mapping[str, Any] | None) -> None:
        self._sentinel = Sentinel(sentinels, sentinel_kwargs=options)
        self._name = name
        self._master: Address | None = None
        self._problem = ""
        self._polled = threading.Event()
        self._lock = threading.Lock()
        self._sockets: WeakKeyDictionary[socket.socket, Address] = WeakKeyDictionary()

    def start(self) -> None:
        """Poll Sentinel in the background until the process exits."""
        threading.Thread(target=self._poll_forever, name="sentinel", daemon=True).start()

    def discover_master(self, _name: str) -> Address:
        """Return the last known master, or raise ``MasterNotFoundError`` if Sentinel has not named one yet.

        This replaces ``Sentinel.discover_master()``, so that an unresponsive Sentinel cannot delay new connections.
        """
        self._polled.wait()
        if self._master is None:
            raise MasterNotFoundError(self._problem)
        return self._master

    def track_socket(self, connected: socket.socket, address: Address) -> None:
        """Register a socket, so that it is shut down when ``address`` is no longer the master."""
        with self._lock:
            self._sockets[connected] = address

    def _poll_forever(self) -> None:
        while True:
            self._update_master()
            self._polled.set()
            self._shut_down_stale_sockets()
            time.sleep(_POLL_SECONDS)

    def _update_master(self) -> None:
        try:
            master = self._sentinel.discover_master(self._name)
        except Exception as error:  # noqa: BLE001 - a malformed response must not end the thread
            if not self._problem:
                _log.warning("broker_master_unknown", extra={"error": type(error).__name__})
            self._problem = str(error) if isinstance(error, redis.RedisError) else "invalid response from Sentinel"
            return
        if self._master not in {None, master}:
            _log.warning("broker_master_changed")
        self._master, self._problem = master, ""

    def _shut_down_stale_sockets(self) -> None:
        with self._lock:
            for stale in [each for each, address in self._sockets.items() if address != self._master]:
                del self._sockets[stale]
                # Unlike close(), this wakes a blocked reader. SSLSocket's override would discard TLS state in use.
                with suppress(OSError):
                    socket.socket.shutdown(stale, socket.SHUT_RDWR)


_watchers: Final[dict[tuple[int, frozenset[Address], str], MasterWatcher]] = {}


def get_master_watcher(sentinels: tuple[Address, ...], name: str, options: Mapping[str, Any] | None) -> MasterWatcher:
    """Return this process's watcher for the named master, starting it on first use."""
    # Threads do not survive a fork, so a child process needs its own watcher.
    key = (os.getpid(), frozenset(sentinels), name)
    if key not in _watchers:
        watcher = MasterWatcher(sentinels, name, options)
        if _watchers.setdefault(key, watcher) is watcher:
            watcher.start()
    return _watchers[key]
