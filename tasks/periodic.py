"""The periodic tasks that Celery beat schedules. Each returns the counts of what it did."""

from outbox_mail.constants import FILL_SEARCH_TASK, REAP_TASK, RETAIN_TASK, SWEEP_TASK

from . import process
from .dedicated_app import app
from .results import QUIET_TASK_OPTIONS, TASK_OPTIONS, finish_task


@app.task(name=REAP_TASK, **QUIET_TASK_OPTIONS)
def reap() -> dict[str, int]:
    """Recover messages that are stuck in SENDING because their worker did not finish before its lease expired."""
    return finish_task(process.build_periodic_jobs().recover_stuck_messages())


@app.task(name=RETAIN_TASK, **TASK_OPTIONS)
def retain() -> dict[str, int]:
    """Remove finished messages after their retention period."""
    return finish_task(process.build_periodic_jobs().apply_retention())


@app.task(name=SWEEP_TASK, **TASK_OPTIONS)
def sweep() -> dict[str, int]:
    """Find attachment files that no message ever referenced, and mark them for deletion."""
    return finish_task(process.build_periodic_jobs().sweep())


@app.task(name=FILL_SEARCH_TASK, **QUIET_TASK_OPTIONS)
def fill_search() -> dict[str, int]:
    """Add new emails to the search index."""
    return finish_task(process.build_periodic_jobs().fill_search())
