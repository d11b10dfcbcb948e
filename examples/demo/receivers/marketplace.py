"""A marketplace that reads a Redis stream."""

import threading
from typing import Any

import psycopg
import redis

from examples.demo.receivers.effect_log import record_effect
from outbox_mail.events.cloudevents import parse_cloudevent
from outbox_mail.events.inbox_store import record_event

STREAM = "stock"
_WAIT_MILLISECONDS = 200


class Marketplace:
    """Consumes the stream in a background thread until ``finish`` is called."""

    def __init__(self, redis_url: str, database_url: str) -> None:
        self._stream = redis.Redis.from_url(redis_url)
        self._database_url = database_url
        self._last = b"0"
        self._finishing = threading.Event()
        self._thread = threading.Thread(target=self._run, name="marketplace", daemon=True)
        self._thread.start()

    def finish(self) -> None:
        """Process the remaining events and stop."""
        self._finishing.set()
        self._thread.join()
        self._stream.close()

    def _run(self) -> None:
        with psycopg.connect(self._database_url) as connection:
            while self._read(connection) or not self._finishing.is_set():
                pass

    def _read(self, connection: psycopg.Connection[Any]) -> int:
        """Process the next batch of events and return its size."""
        found: Any = self._stream.xread({STREAM: self._last}, count=100, block=_WAIT_MILLISECONDS)
        entries = found[0][1] if found else []
        with connection.transaction():
            for _, fields in entries:
                event = parse_cloudevent(fields[b"event"])
                if record_event(connection, "marketplace", event.source, event.id):
                    record_effect(connection, "marketplace", event)
        if entries:
            self._last = entries[-1][0]
        return len(entries)
