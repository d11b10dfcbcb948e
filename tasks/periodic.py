"""Beat's jobs."""

from __future__ import annotations

from outbox_mail.constants import FILL_SEARCH_TASK, REAP_TASK, RETAIN_TASK, SWEEP_TASK

from . import app, process


@app.task(name=REAP_TASK)
def reap() -> None:
    """Free the rows whose lease ran out."""
    process.upkeep().reap()


@app.task(name=RETAIN_TASK)
def retain() -> None:
    """Remove what is old enough."""
    process.upkeep().retain()


@app.task(name=SWEEP_TASK)
def sweep() -> None:
    """Find files that no message ever named."""
    process.upkeep().sweep()


@app.task(name=FILL_SEARCH_TASK)
def fill_search() -> None:
    """Make new mail searchable."""
    process.upkeep().fill_search()
