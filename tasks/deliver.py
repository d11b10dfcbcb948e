"""The dedicated app's tasks that the relay publishes."""

from typing import Any

from outbox_mail.constants import DELIVER_EVENTS_TASK, DELIVER_TASK
from outbox_mail.runtime.sync_tasks import DRAIN_TASK, RESTORE_TASK

from . import process
from .dedicated_app import app
from .delivery_task import deliver_messages
from .results import QUIET_TASK_OPTIONS, TASK_OPTIONS


@app.task(name=DELIVER_TASK, bind=True, acks_late=True, **TASK_OPTIONS)
def deliver(self: Any, ids: Any = None, *_: Any, **__: Any) -> dict[str, Any]:
    """Deliver emails with the priority of the Celery queue that they came from, and report their outcomes.

    Input from the broker is untrusted, so invalid ids are logged and dropped. If this worker has no email provider,
    the emails are deferred and the relay republishes them later.
    """
    return deliver_messages(self, ids)


@app.task(name=DELIVER_EVENTS_TASK, bind=True, acks_late=True, **TASK_OPTIONS)
def deliver_events(self: Any, ids: Any = None, *_: Any, **__: Any) -> dict[str, Any]:
    """Deliver integration events and report their outcomes.

    If this worker has no destinations, the events are deferred and the relay republishes them later.
    """
    return deliver_messages(self, ids)


@app.task(name=DRAIN_TASK, **QUIET_TASK_OPTIONS)
def drain_changes(destination: Any = None, *_: Any, **__: Any) -> dict[str, Any]:
    """Start turning the recorded changes of a destination's Sync into events."""
    process.get_components().syncs.request(DRAIN_TASK, destination)
    return {}


@app.task(name=RESTORE_TASK, **QUIET_TASK_OPTIONS)
def restore_triggers(destination: Any = None, *_: Any, **__: Any) -> dict[str, Any]:
    """Start creating the missing triggers of a destination's Sync."""
    process.get_components().syncs.request(RESTORE_TASK, destination)
    return {}
