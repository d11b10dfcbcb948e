"""The tasks that deliver: they hand ids to this process's senders."""

from __future__ import annotations

import logging
from typing import Any, Final
from uuid import UUID

from outbox_mail.constants import DELIVER_EVENTS_TASK, DELIVER_TASK, EVENT_QUEUES, QUEUES, Priority

from . import app, process

_log = logging.getLogger(__name__)

_MOST_IDS: Final = 10_000
"""As many as a relay publishes at once."""
_PRIORITIES: Final = {queue: priority for queues in (QUEUES, EVENT_QUEUES) for priority, queue in queues.items()}


# Acknowledged when the ids have a place: so Celery fetches no more than the senders come to soon.
@app.task(name=DELIVER_TASK, bind=True, acks_late=True)
def deliver(self: Any, ids: Any = None, *_: Any, **__: Any) -> None:
    """Have these mails delivered, by the priority of the queue that they came by.

    Whatever is no id is dropped with a log record: the broker is not trusted. Without a provider they are left to
    workers that have one.
    """
    parsed, parts = _parsed(ids), process.parts()
    if parsed and parts.mail:
        parts.senders.hand_over(parts.mail, _priority_of(self.request), parsed)


@app.task(name=DELIVER_EVENTS_TASK, bind=True, acks_late=True)
def deliver_events(self: Any, ids: Any = None, *_: Any, **__: Any) -> None:
    """The same for integration events. Without destinations they are left to workers that have some."""
    parsed, parts = _parsed(ids), process.parts()
    if parsed and parts.events:
        parts.senders.hand_over(parts.events, _priority_of(self.request), parsed)


def _parsed(ids: Any) -> list[UUID]:
    parsed, problem = [], ""
    given = ids if isinstance(ids, list) else [ids]
    if len(given) > _MOST_IDS:
        problem = f"it has {len(given)} ids"
    for each in given[:_MOST_IDS]:
        try:
            parsed.append(UUID(each))
        except (ValueError, TypeError, AttributeError):
            problem = f"an id is {type(each).__name__} and no UUID"
    if problem:
        _log.error("task_refused", extra={"problem": problem})
    return parsed


def _priority_of(request: Any) -> Priority:
    match request.delivery_info:
        case {"routing_key": str() as queue}:
            return _PRIORITIES.get(queue, Priority.HIGH)
    return Priority.HIGH
