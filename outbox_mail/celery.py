"""Deliver in an application's own Celery workers."""

from importlib import import_module
from typing import Any

__all__ = ["register_tasks"]


def register_tasks(app: Any) -> None:
    """Register the outbox's tasks, queues and beat entries with a Celery app.

    Call this where the app is created. It reads no settings and opens no connection, so it is safe in a web process
    and before Django is set up. Start the relay with ``outbox-mail relay --app`` and the same app.
    """
    import_module("outbox_mail.service.tasks.registration").register_tasks(app)
