"""What pages keep for each other, so that nobody's address stands in a URL, a browser's history or a proxy's log."""

from __future__ import annotations

import secrets
import threading
import time
from typing import Final, Generic, TypeVar

KEPT_SECONDS: Final = 3600
MOST_KEPT: Final = 1000
T = TypeVar("T")


class Kept(Generic[T]):
    """Values under random names: for an hour, and the newest ``most``. Safe for threads."""

    def __init__(self, most: int = MOST_KEPT) -> None:
        self._most = most
        self._values: dict[str, tuple[float, T]] = {}
        self._lock = threading.Lock()

    def keep(self, value: T) -> str:
        """The name under which it is found."""
        name, now = secrets.token_urlsafe(16), time.monotonic()
        with self._lock:
            self._values[name] = (now, value)
            while len(self._values) > self._most:
                del self._values[next(iter(self._values))]
        return name

    def find(self, name: str) -> T | None:
        """None: there is none of that name any more."""
        with self._lock:
            kept_at, value = self._values.get(name, (0.0, None))
        return value if time.monotonic() - kept_at < KEPT_SECONDS else None

    def pop(self, name: str) -> T | None:
        """Remove and return a value, so that only one caller gets it."""
        value = self.find(name)
        with self._lock:
            return value if self._values.pop(name, None) else None
