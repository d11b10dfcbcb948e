"""How often one address, and how often all, may be wrong about a user's password."""

from __future__ import annotations

import time
from collections import Counter
from typing import Final

MOST_WRONG: Final = 10
MOST_WRONG_FOR_USER: Final = 30
PERIOD_SECONDS: Final = 60
_KEPT_CHARS: Final = 100


class Guesses:
    """Wrong passwords, forgotten together every minute.

    Each user's are counted apart, because behind a proxy all have one address. ``shared``: any name will do with one of
    the passwords, so each guess may be at that one. Of this process alone, and not safe to use from several threads.
    """

    def __init__(self, *, shared: bool = False) -> None:
        self._shared = shared
        self._wrong: Counter[tuple[str, str]] = Counter()
        self._since = time.monotonic()

    def add(self, address: str, user: str) -> None:
        """One more that is wrong, or not found to be right yet."""
        self._wrong.update(self._keys(address, user))

    def take_back(self, address: str, user: str) -> None:
        """It was right."""
        self._wrong.subtract(self._keys(address, user))

    def too_many(self, address: str, user: str) -> bool:
        """Whether the address has to wait for the next minute before it may be this user."""
        return self._counts(address, user)[0] >= MOST_WRONG

    def too_many_for(self, user: str) -> bool:
        """Whether so many guessed this user's password, from whatever addresses, that nobody may just now."""
        return bool(user) and self._counts("", user)[1] >= MOST_WRONG_FOR_USER

    def _counts(self, address: str, user: str) -> list[int]:
        if time.monotonic() - self._since >= PERIOD_SECONDS:
            self._wrong.clear()
            self._since = time.monotonic()
        return [self._wrong[key] for key in self._keys(address, user)]

    def _keys(self, address: str, user: str) -> list[tuple[str, str]]:
        user = user[:_KEPT_CHARS]
        return [(f"from {address}", "" if self._shared else user), ("from all", user)]
