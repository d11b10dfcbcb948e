"""Tracks a dedicated worker's unacknowledged Redis messages.

A test checks that these undocumented kombu APIs exist in the installed version:

- ``kombu.transport.redis:QoS.restore_by_tag``
- ``kombu.transport.redis:QoS.restore_unacked``
- ``kombu.transport.virtual:QoS.append``
- ``kombu.transport.virtual:QoS.ack``
- ``kombu.transport.virtual:QoS.reject``
"""

import logging
from contextlib import suppress
from typing import Any, Final

from kombu.transport import virtual
from kombu.transport.redis import QoS

MALFORMED_MESSAGE_ERRORS: Final = (AttributeError, LookupError, RecursionError, TypeError, ValueError)
"""The exceptions that kombu raises for a malformed queue entry."""

# Operators may filter by this released logger name.
_log = logging.getLogger(f"{__package__}.celery_compat")


class OutboxQoS(QoS):
    """A kombu ``QoS`` class that keeps most unacknowledged messages only in memory, and discards malformed ones.

    kombu copies each message to Redis until it is acknowledged, which costs two round trips. If the worker dies, the
    relay republishes the ids long before the visibility timeout would restore that copy. Only countdown tasks, which
    wait in a worker for minutes, and tasks that return to their queue are copied.
    """

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._in_memory: dict[str, Any] = {}

    def append(self, message: Any, delivery_tag: str) -> None:
        """Record a received message."""
        if isinstance(message.headers, dict) and message.headers.get("eta"):
            super().append(message, delivery_tag)
        else:
            virtual.QoS.append(self, message, delivery_tag)
            self._in_memory[delivery_tag] = message

    def ack(self, delivery_tag: str) -> None:
        """Forget a message."""
        if self._in_memory.pop(delivery_tag, None) is None:
            super().ack(delivery_tag)
        else:
            virtual.QoS.ack(self, delivery_tag)

    def reject(self, delivery_tag: str, requeue: bool = False) -> None:
        """Discard a message, or return it to its queue."""
        if requeue:
            self._copy_to_redis(delivery_tag)
            super().reject(delivery_tag, requeue=True)
        else:
            self.ack(delivery_tag)

    def restore_unacked(self, client: Any = None) -> None:
        """Return all unacknowledged messages to their queues."""
        for delivery_tag in list(self._in_memory):
            self._copy_to_redis(delivery_tag)
        super().restore_unacked(client)

    def _copy_to_redis(self, delivery_tag: str) -> None:
        message = self._in_memory.pop(delivery_tag, None)
        if message is not None:
            # A message that does not name its queue cannot return to it.
            with suppress(*MALFORMED_MESSAGE_ERRORS):
                super().append(message, delivery_tag)

    def restore_by_tag(self, tag: Any, client: Any = None, leftmost: bool = False) -> None:
        """Return a message to its queue, or discard it if it is malformed."""
        try:
            super().restore_by_tag(tag, client, leftmost)
        except MALFORMED_MESSAGE_ERRORS as error:
            _log.error("task_refused", extra={"problem": f"{type(error).__name__} while restoring the task"})
            self.ack(tag)
