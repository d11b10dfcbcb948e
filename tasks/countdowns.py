"""Schedules retries as Celery countdown tasks, with limits that bound a worker's memory use."""

import logging
import threading
import time
from collections.abc import Mapping
from typing import Final
from uuid import UUID

from celery import Celery
from kombu import Queue  # type: ignore[attr-defined]  # exported lazily
from kombu.exceptions import KombuError, OperationalError
from redis import RedisError

from outbox_mail.constants import Priority

from .results import NO_COMPRESSION

_PUBLISH_WAIT_SECONDS: Final = 0.5
"""The timeout for acquiring the publishing lock. After it, the relay publishes the message instead."""

_log: Final = logging.getLogger(__name__)


class CeleryRetryScheduler:
    """Schedules delivery retries as Celery countdown tasks.

    Both the delay and the number of pending tasks are limited. If a retry would exceed either limit, the relay
    publishes the message when it is due instead. The maximum delay (``ceiling_seconds``) must be below the broker's
    visibility timeout.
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
        # Celery would open another Redis connection for each thread that publishes at the same time.
        self._publish_lock = threading.Lock()

    def reserve(self, delay_seconds: float) -> bool:
        """Reserve capacity for one delayed retry task, and return whether the reservation succeeded.

        The reservation fails if the delay is too long or too many retry tasks are already pending.
        """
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
        """Publish a task that delivers the message after a delay. Return whether the broker accepted the task."""
        shown_as = f"{self._task}.retry" if delay_seconds else None
        queue = self._queues[priority]
        if not self._publish_lock.acquire(timeout=_PUBLISH_WAIT_SECONDS):
            return False
        try:
            # In an application's own app, the explicit options override its routes and defaults.
            self._app.send_task(
                self._task,
                ([str(id_)],),
                countdown=delay_seconds,
                shadow=shown_as,
                queue=Queue(queue, routing_key=queue),
                exchange="",
                routing_key=queue,
                serializer="json",
                compression=NO_COMPRESSION,
                priority=0,
                ignore_result=True,
                retry=False,
            )
        except (KombuError, OperationalError, RedisError, OSError) as error:
            _log.warning("retry_task_publish_failed", extra={"message_id": str(id_), "error": type(error).__name__})
            return False
        finally:
            self._publish_lock.release()
        return True
