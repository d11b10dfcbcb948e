"""How fast a caller may ask."""

from __future__ import annotations

import math
import time
from collections import defaultdict
from typing import Final

from outbox_mail.api.problem_details import Problem
from outbox_mail.operations.auth.api_tokens import Caller

_AHEAD_SECONDS: Final = 1.0
"""So much of its rate may come at once."""


class Pace:
    """The rates of this process alone. Not safe to use from several threads."""

    def __init__(self) -> None:
        self._free_at: dict[str, float] = defaultdict(float)

    def take(self, caller: Caller) -> None:
        """One more request. Raises ``Problem`` that says when to come again, if it is one too many."""
        wait = self._free_at[caller.name] - time.monotonic() - _AHEAD_SECONDS
        if wait > 0:
            raise Problem(
                429,
                f"The token {caller.name} may ask for {caller.rate_per_second:g} messages a second. Wait, and go on",
                retry_after_seconds=math.ceil(wait),
            )
        self.took(caller, 1)

    def took(self, caller: Caller, count: int) -> None:
        """It got so many messages. A list may be longer than its rate: later requests wait for it."""
        begin = max(time.monotonic(), self._free_at[caller.name])
        self._free_at[caller.name] = begin + count / caller.rate_per_second
