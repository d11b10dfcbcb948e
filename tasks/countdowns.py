"""Waits that Celery carries: bounded, so that waiting never fills a worker's memory."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Mapping
from typing import Final
from uuid import UUID

from celery import Celery
from kombu.exceptions import KombuError, OperationalError
from redis import RedisError

from outbox_mail.constants import Priority

_log: Final = logging.getLogger(__name__)


class Countdowns:
    """Counts the waits that were handed to the broker and are not over yet.

    ``ceiling_seconds`` keeps each below the broker's visibility timeout; beyond it, or with ``outstanding`` waits out,
    the table alone carries a wait.
    """

    def __init__(
        self,
        app: Celery,
        task: str,
        queues: Mapping[Priority, str],
        *,
        ceiling_seconds: float,
        outstanding: int,
    ) -> None:
        self._app, self._task, self._queues = app, task, queues
        self._ceiling_seconds = ceiling_seconds
        self._outstanding = outstanding
        self._ends: list[float] = []
        self._lock = threading.Lock()

    def reserve(self, delay_seconds: float) -> bool:
        """Whether a wait of ``delay_seconds`` may go out; if so it counts from now on until it is over."""
        if delay_seconds > self._ceiling_seconds:
            return False
        now = time.monotonic()
        with self._lock:
            self._ends = [end for end in self._ends if end > now]
            if len(self._ends) >= self._outstanding:
                return False
            self._ends.append(now + delay_seconds)
        return True

    def send(self, id_: UUID, priority: Priority, delay_seconds: float) -> bool:
        """Have Celery deliver the message in ``delay_seconds``. False: the broker did not take it."""
        try:
            self._app.send_task(self._task, ([str(id_)],), countdown=delay_seconds, queue=self._queues[priority])
        except (KombuError, OperationalError, RedisError, OSError) as error:
            _log.warning("countdown_not_sent", extra={"message_id": str(id_), "error": type(error).__name__})
            return False
        return True
