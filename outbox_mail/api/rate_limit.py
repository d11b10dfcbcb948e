"""Rate limiting for each API client."""

import math
import time
from collections import defaultdict
from typing import Final

from outbox_mail.api.problem_details import ApiProblem
from outbox_mail.operations.auth.api_tokens import ApiCaller

_BURST_SECONDS: Final = 1.0
"""The burst size of the rate limiter, expressed in seconds of traffic at the client's allowed rate."""


class CallerRateLimiter:
    """A per-process rate limiter for API callers. Not thread-safe."""

    def __init__(self) -> None:
        self._free_at: dict[str, float] = defaultdict(float)

    def acquire(self, caller: ApiCaller) -> None:
        """Count one request, or raise ``ApiProblem`` with a retry delay if the limit is exceeded."""
        wait = self._free_at[caller.name] - time.monotonic() - _BURST_SECONDS
        if wait > 0:
            noun = "message" if caller.rate_per_second == 1 else "messages"
            raise ApiProblem(
                429,
                f"The token {caller.name} is limited to {caller.rate_per_second:g} {noun} per second. Retry later",
                retry_after_seconds=math.ceil(wait),
            )
        self.record_messages(caller, 1)

    def record_messages(self, caller: ApiCaller, count: int) -> None:
        """Count accepted messages towards the client's rate limit.

        A large batch may exceed the limit. The client must then wait longer before its next request.
        """
        begin = max(time.monotonic(), self._free_at[caller.name])
        self._free_at[caller.name] = begin + count / caller.rate_per_second
