"""The dedicated app's delivery tasks."""

from typing import Any

from outbox_mail.constants import DELIVER_EVENTS_TASK, DELIVER_TASK

from .dedicated_app import app
from .delivery_task import deliver_messages
from .results import TASK_OPTIONS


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
