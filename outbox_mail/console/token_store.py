"""Server-side storage that keeps personal data out of URLs, browser history and proxy logs."""

import secrets
import threading
import time
from typing import Final

TTL_SECONDS: Final = 3600
MAX_ENTRIES: Final = 1000


class TokenStore[T]:
    """A thread-safe in-memory store in which each value is identified by a random token.

    Values expire after an hour. When the store is full, the oldest value is removed.
    """

    def __init__(self, max_entries: int = MAX_ENTRIES) -> None:
        self._max_entries = max_entries
        self._values: dict[str, tuple[float, T]] = {}
        self._lock = threading.Lock()

    def put(self, value: T) -> str:
        """Store a value and return its token."""
        token, now = secrets.token_urlsafe(16), time.monotonic()
        with self._lock:
            self._values[token] = (now, value)
            while len(self._values) > self._max_entries:
                del self._values[next(iter(self._values))]
        return token

    def find(self, token: str) -> T | None:
        """Return the value for a token, or None if it is unknown or has expired."""
        with self._lock:
            stored_at, value = self._values.get(token, (0.0, None))
        return value if time.monotonic() - stored_at < TTL_SECONDS else None

    def pop(self, token: str) -> T | None:
        """Remove and return the value for a token. Return None if the token is unknown, expired or already used."""
        value = self.find(token)
        with self._lock:
            return value if self._values.pop(token, None) else None
