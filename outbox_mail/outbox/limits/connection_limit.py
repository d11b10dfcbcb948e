"""Turns a server's refusal of one more connection into a limit on the threads that may send to it.

After a refusal, the process leaves one of its connections to other processes for a moment, then uses all of them
again, and later tries more until the server refuses again. A connection cannot move between processes as a shared slot
does, so a limit for all workers would send urgent messages to slots that have no connection.
"""

import math
from typing import Final, NamedTuple

from outbox_mail.constants import Priority
from outbox_mail.errors import ErrorClass, Overload, ProviderError

RETRY_SECONDS: Final = 0.5
"""The retry interval of a process that has no connection. It must be well below ``_YIELD_SECONDS``."""
URGENT_DELAY_SECONDS: Final = 0.01
"""The delay of a refused urgent message. Without any, it would stay first in the process that was refused."""
_URGENT_RETRY_SECONDS: Final = 0.1
"""The retry interval for urgent messages. Each refusal passes one of them on to another worker."""
_YIELD_SECONDS: Final = 1.5
"""The time for which messages that are not urgent leave one connection to other processes."""
_PROBE_SECONDS: Final = 5.0
"""The time until one more connection is tried. The number of extra connections then doubles every second."""
_URGENT_PROBE_DELAY_SECONDS: Final = 0.25
"""The head start of other messages for an extra connection, which the server will probably refuse."""
_FORGET_SECONDS: Final = 15.0
_OUTAGE_SECONDS: Final = 15.0
"""The time without any connection after which refusals count as a failure of the provider."""


class ConnectionLimitError(ProviderError):
    """The server refused one more connection. ``connections`` is the number that this process still has."""

    error_class = ErrorClass.UNAVAILABLE

    def __init__(self, refusal: ProviderError, connections: int) -> None:
        super().__init__(refusal.code, str(refusal), overload=Overload.CONCURRENCY)
        self.connections = connections


class ConnectionLimit(NamedTuple):
    """The number of connections that this process had when the server last refused another."""

    connections: int = 0
    refused_at: float = -math.inf
    excluded_since: float = math.inf
    """The time of the first consecutive refusal that left the process without a connection."""

    @property
    def is_outage(self) -> bool:
        """Whether the process has had no connection for longer than taking turns with other processes explains."""
        return self.refused_at - self.excluded_since > _OUTAGE_SECONDS

    def is_forgotten(self, now: float) -> bool:
        """Return whether the last refusal is too old to limit any message."""
        return now - self.refused_at > _FORGET_SECONDS

    def add_refusal(self, connections: int, now: float) -> ConnectionLimit:
        """Return the limit that applies after another refusal."""
        seconds = now - self.refused_at
        if seconds < _YIELD_SECONDS:
            # When several connections are refused together, the first refusals still count the others.
            connections = min(connections, self.connections)
        if connections:
            return ConnectionLimit(connections, now)
        if seconds < _PROBE_SECONDS:
            return ConnectionLimit(0, now, excluded_since=min(self.excluded_since, now))
        return ConnectionLimit(0, now, excluded_since=now)

    def get_thread_limit(self, priority: int, now: float) -> float:
        """Return how many threads may be sending when a message of this priority starts. It may be infinite."""
        seconds = now - self.refused_at
        # A refusal of the only connection does not reveal the server's limit, so urgent messages soon try more.
        forget_seconds = _YIELD_SECONDS if priority == Priority.HIGH and not self.connections else _FORGET_SECONDS
        # During an outage, messages must reach the circuit breaker and the fallback providers.
        if seconds > forget_seconds or self.is_outage:
            return math.inf
        retry_seconds = _URGENT_RETRY_SECONDS if priority == Priority.HIGH else RETRY_SECONDS
        if not self.connections and seconds < retry_seconds:
            return 0
        if priority == Priority.HIGH:
            seconds -= _URGENT_PROBE_DELAY_SECONDS
        elif self.connections and seconds < _YIELD_SECONDS:
            return self.connections - 1
        if seconds < _PROBE_SECONDS:
            return max(1, self.connections)
        return max(1, self.connections) + math.pow(2, int(seconds - _PROBE_SECONDS))
