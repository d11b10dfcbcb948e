"""The names through which the relay and workers share the work on a Sync's recorded changes."""

from typing import Final

from outbox_mail.constants import EVENT_QUEUES, Priority

DRAIN_TASK: Final = "outbox_mail.drain_changes"
RESTORE_TASK: Final = "outbox_mail.restore_triggers"
SYNC_TASKS: Final = (DRAIN_TASK, RESTORE_TASK)
"""The Celery tasks whose only argument is the name of a Sync's destination."""

SYNC_QUEUE: Final = EVENT_QUEUES[Priority.HIGH]

SYNCS: Final = "syncs"
"""The heartbeat field in which a Celery worker lists the destinations for which it takes those tasks."""
