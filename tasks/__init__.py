"""The Celery tasks.

Run them with ``celery -A outbox_mail.service.tasks``, or with ``celery -A tasks`` in a source checkout. To run them
in an application's own workers, see ``outbox_mail.celery``.
"""

from importlib import import_module
from typing import Any


def __getattr__(name: str) -> Any:
    """Create the dedicated app on first use, because an application's own workers need neither it nor its settings."""
    if name not in {"app", "celeryconfig"}:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(f"{__name__}.dedicated_app"), name)
