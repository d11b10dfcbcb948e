"""What the relay does for an outbox beside publishing, each in its own time and in bounded batches."""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from typing import Any, Final

from psycopg import Connection

from outbox_mail.operations.holds.expiry import look_after
from outbox_mail.outbox import relay_queries, transitions
from outbox_mail.outbox.holds import circuit_breaker, parking, throttle
from outbox_mail.outbox.signals import Signals
from outbox_mail.settings import Settings

from .broker import Broker, Feed

EXPIRE_SECONDS: Final = 5.0
IDLE_SECONDS: Final = 1.0
"""How often parked rows are looked at."""
BUSY_SECONDS: Final = 0.04
"""How often while some of those that wait for a rate limit, or for their turn, can go."""
FIRST_FLOW: Final = 20.0
"""How many rows are freed at first, when a hold is over: a provider that has just recovered is not to fall again."""
FLOW_GROWTH: Final = 1.4
"""By how much more each second."""
KEYS_AT_ONCE: Final = 500


class Housekeeping:
    """The jobs of one feed, each of which returns in how many seconds it is to be done again.

    ``publish`` is called when rows were freed that can be published now.
    """

    def __init__(self, feed: Feed, settings: Settings, signals: Signals, publish: Callable[[], None]) -> None:
        self._feed, self._outbox, self._publish = feed, feed.outbox, publish
        self._signals = signals.of(feed.outbox.name)
        self._batch = settings.relay_batch_size
        self._republish_seconds = settings.republish_seconds
        self._flow = FIRST_FLOW
        self._key: str | None = None
        self.jobs = (self.expire, self._free_turns, self._maintain, self._free_held, self._free_limited)

    def free_lost(self, connection: Connection[Any], broker: Broker) -> int:
        """Free what was lost on its way to a sender, and returns how many rows. What waits in a queue is not lost."""
        # The times in a queue are whole seconds, and each is from before its message was pushed.
        fronts = {priority: at - timedelta(seconds=5) for priority, at in broker.fronts(self._feed).items()}
        return sum(
            relay_queries.free_lost(
                connection, self._outbox, priority, before=before, seconds=self._republish_seconds, limit=self._batch
            )
            for priority, before in fronts.items()
        )

    def expire(self, connection: Connection[Any]) -> float:
        """End rows that are worthless by now."""
        ended = transitions.expire(connection, self._outbox, limit=self._batch, as_relay=True)
        for failed in ended:
            self._signals.emit(failed)
        return 0.0 if len(ended) == self._batch else EXPIRE_SECONDS

    def _maintain(self, connection: Connection[Any]) -> float:
        look_after(connection, self._outbox)
        return IDLE_SECONDS

    def _free_held(self, connection: Connection[Any]) -> float:
        limit = min(self._batch, round(self._flow))
        freed = parking.free_held(connection, self._outbox, limit=limit)
        self._flow = min(limit * FLOW_GROWTH, self._batch) if freed == limit else FIRST_FLOW
        if freed + circuit_breaker.let_probes_go(connection, self._outbox):
            self._publish()
        return IDLE_SECONDS

    def _free_limited(self, connection: Connection[Any]) -> float:
        return self._soon(throttle.free_paced(connection, self._outbox, limit=self._batch))

    def _free_turns(self, connection: Connection[Any]) -> float:
        freed, self._key = parking.free_turns(connection, self._outbox, keys=KEYS_AT_ONCE, after=self._key)
        return self._soon(freed)

    def _soon(self, freed: int) -> float:
        if freed:
            self._publish()
        return BUSY_SECONDS if freed else IDLE_SECONDS
