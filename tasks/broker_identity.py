"""What workers and beat report of their Redis, so that people are told when relays publish to another one."""

from __future__ import annotations

from typing import Final

import redis
from celery import Celery
from kombu.exceptions import KombuError

from outbox_mail.constants import BROKER_MARK_KEY, SEEN_MARK

from .celery_compat import redis_client

_ANSWER_SECONDS: Final = 0.5
_MOST_CHARS: Final = 200


class SeenMark:
    """Looks for the relays' mark on a connection of its own, which is kept."""

    def __init__(self, app: Celery) -> None:
        self._app = app
        self._client: redis.Redis | None = None

    def details(self) -> dict[str, str]:
        """The mark, for a process's details; empty where there is none. Nothing while Redis does not answer."""
        try:
            self._client = client = self._client or redis_client(self._app, _ANSWER_SECONDS)
            found = client.get(BROKER_MARK_KEY)
        except (redis.RedisError, KombuError, OSError):
            self._client = None
            return {}
        # Somebody else may have written there what PostgreSQL does not take.
        mark = found.decode("ascii", "replace")[:_MOST_CHARS] if isinstance(found, bytes) else ""
        return {SEEN_MARK: mark if mark.isprintable() else ""}
