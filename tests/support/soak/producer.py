"""Base class for producers that keep running through database failures."""

import random
import threading
from abc import ABC, abstractmethod
from typing import Any, Final

import psycopg

_CONNECT_SECONDS: Final = 2
_RECONNECT_SECONDS: Final = 0.2


class Producer(ABC):
    """Produces up to ``rate`` messages per second in a background thread."""

    def __init__(self, url: str, seed: int, *, rate: float) -> None:
        self._url = url
        self._random = random.Random(seed)
        self._rate = rate
        self._stopping = threading.Event()
        self._running = threading.Event()
        self._paused = threading.Event()
        self._thread = threading.Thread(target=self._run, name=type(self).__name__, daemon=True)

    def start(self) -> None:
        """Start or resume producing."""
        self._running.set()
        if not self._thread.is_alive():
            self._thread.start()

    def pause(self) -> None:
        """Pause until ``start`` is called. Block until the current transaction ends."""
        self._running.clear()
        self._paused.wait()

    def stop(self) -> None:
        """Stop permanently."""
        self._stopping.set()
        self._running.set()
        self._thread.join()

    @abstractmethod
    def _transact(self, connection: psycopg.Connection[Any]) -> int:
        """Run one or more transactions and record their outcomes. Return the number of messages."""

    def _run(self) -> None:
        connection: psycopg.Connection[Any] | None = None
        while not self._stopping.is_set():
            if not self._running.is_set():
                self._paused.set()
                self._running.wait()
                self._paused.clear()
            count = 1
            try:
                if connection is None or connection.closed:
                    connection = psycopg.connect(self._url, connect_timeout=_CONNECT_SECONDS)
                count = self._transact(connection)
            except psycopg.Error:
                if connection is not None:
                    connection.close()
                self._stopping.wait(_RECONNECT_SECONDS)
            self._stopping.wait(count / self._rate)
        if connection is not None:
            connection.close()
