"""The body of the outbox's tasks in an application's own worker.

A task occupies a slot that the application's tasks need, so it does not wait for a database that does not answer,
unless leaving could cause several duplicates.
"""

import functools
import logging
import os
import threading
import time
from collections.abc import Callable
from typing import Any, Final

import psycopg
from celery import Task

from outbox_mail import constants
from outbox_mail.errors import DatabaseUnavailableError, MigrationError
from outbox_mail.operations.schema.version_check import require_migrated_schema
from outbox_mail.outbox.deliver.delivery import DeliveryPipeline
from outbox_mail.outbox.deliver.pre_send_errors import describe_exception
from outbox_mail.outbox.deliver.thread_pool import DeliveryThreadPool
from outbox_mail.runtime.sync_tasks import SYNC_TASKS

from . import delivery_task, process
from .results import IncompleteTaskError, finish_task

PERIODIC_JOBS: Final[dict[str, Callable[[], dict[str, int]]]] = {
    constants.REAP_TASK: lambda: process.build_periodic_jobs().recover_stuck_messages(),
    constants.RETAIN_TASK: lambda: process.build_periodic_jobs().apply_retention(),
    constants.SWEEP_TASK: lambda: process.build_periodic_jobs().sweep(),
    constants.FILL_SEARCH_TASK: lambda: process.build_periodic_jobs().fill_search(),
}
_SEND_WAIT_SECONDS: Final = 2.0
"""The grace period after a time slice. A slow provider must not keep the application's worker slot."""
_JOB_WAIT_SECONDS: Final = 5.0
"""The time for which a periodic job may keep the slot."""
_FIRST_CHECK_SECONDS: Final = 2.0
"""The time for which a process's first task waits to learn whether the database can be used."""
_RECHECK_SECONDS: Final = 1.0
_POLL_SECONDS: Final = 0.1
_RECYCLED_EXIT_CODE: Final = 155
"""The exit code of a child that has reached ``worker_max_tasks_per_child`` or ``worker_max_memory_per_child``."""
_UNAVAILABLE: Final = "database_unavailable"

_log = logging.getLogger(__name__)
_monitor_lock: Final = threading.Lock()


class _DatabaseMonitor:
    """Checks in the background that the database is migrated, and from then on that it answers."""

    def __init__(self) -> None:
        self._schema_problem: str | None = _UNAVAILABLE
        self._has_checked = threading.Event()
        threading.Thread(target=self._wait_for_schema, name="outbox schema check", daemon=True).start()
        self._has_checked.wait(_FIRST_CHECK_SECONDS)

    def find_problem(self, task_name: str) -> str | None:
        """Return an error code if the task cannot use the database now.

        A delivery task needs only its own channel. A periodic job has work for as long as any channel answers.
        """
        if self._schema_problem:
            return self._schema_problem
        components = process.get_components()
        own = components.get_delivery(task_name)
        deliveries = [own] if own else components.deliveries
        if deliveries and all(delivery.database.is_stalled for delivery in deliveries):
            return _UNAVAILABLE
        return None

    def _wait_for_schema(self) -> None:
        while True:
            self._schema_problem = _find_schema_problem()
            self._has_checked.set()
            if not self._schema_problem or process.stopping.wait(_RECHECK_SECONDS):
                return


def _find_schema_problem() -> str | None:
    try:
        require_migrated_schema(process.get_settings(), process="worker")
    except MigrationError:
        return "schema_outdated"
    except psycopg.Error:
        return _UNAVAILABLE
    return None


@functools.cache
def _get_monitor(_process_id: int) -> _DatabaseMonitor:
    return _DatabaseMonitor()


def run_task(task: Task, ids: Any) -> dict[str, Any]:
    """Run one of the outbox's tasks. If the database cannot be used, leave the work to a later task.

    For a Sync's task, ``ids`` is the name of the destination.
    """
    with _monitor_lock:
        monitor = _get_monitor(os.getpid())
    try:
        problem = monitor.find_problem(task.name)
        if problem:
            return defer_task(task, ids, problem)
        if task.name in PERIODIC_JOBS:
            return finish_task(_run_job(task.name, monitor))
        if task.name in SYNC_TASKS:
            process.get_components().syncs.request(task.name, ids)
            return {}
        max_wait_seconds = _SEND_WAIT_SECONDS + process.extra_wait_seconds
        return delivery_task.deliver_messages(task, ids, max_wait_seconds=max_wait_seconds)
    except IncompleteTaskError:
        raise
    except Exception as error:  # noqa: BLE001 - Celery would pass it to the application's error reporting
        return finish_task(_log_failure(error))


def defer_task(task: Task, ids: Any, code: str) -> dict[str, Any]:
    """Report that a task's work is left for a later task."""
    if task.name in PERIODIC_JOBS or task.name in SYNC_TASKS:
        return finish_task({"deferred": code})
    return delivery_task.defer_messages(ids, code)


def close_child_process(exitcode: int | None, **_: Any) -> None:
    """Finish the sends of a prefork child that is exiting.

    Celery replaces a recycled child only after it has exited, so such a child does not wait out a database outage
    for a single message, which the reaper then recovers as after a crash. It does wait for several.
    """
    deliveries = process.list_deliveries()
    pool = process.get_components().thread_pool if deliveries else None
    closing = threading.Thread(target=process.close_components, name="outbox shutdown", daemon=True)
    closing.start()
    while closing.is_alive():
        if exitcode == _RECYCLED_EXIT_CODE and pool is not None and _can_abandon_deliveries(pool, deliveries):
            _log.warning("process_recycled_during_outage")
            return
        closing.join(_POLL_SECONDS)


def _can_abandon_deliveries(pool: DeliveryThreadPool, deliveries: list[DeliveryPipeline]) -> bool:
    """Return whether the process waits only for stalled channels, each with at most one claimed message."""
    for delivery in deliveries:
        tolerated_claims = 1 if delivery.database.is_stalled else 0
        if len(pool.list_claims(delivery)) > tolerated_claims:
            return False
    return any(delivery.database.is_stalled for delivery in deliveries)


def _run_job(name: str, monitor: _DatabaseMonitor) -> dict[str, Any]:
    """Return the job's result. If it is slow or the database stops answering, leave it to end in the background."""
    result: dict[str, Any] = {}

    def run() -> None:
        try:
            result.update(PERIODIC_JOBS[name]())
        except DatabaseUnavailableError:
            result.update(deferred=_UNAVAILABLE)
        except Exception as error:  # noqa: BLE001 - the task may have ended
            result.update(_log_failure(error))

    thread = threading.Thread(target=run, name="outbox job", daemon=True)
    thread.start()
    give_up_at = time.monotonic() + _JOB_WAIT_SECONDS
    while thread.is_alive():
        if time.monotonic() > give_up_at or monitor.find_problem(name):
            return {"unfinished": "in_progress"}
        thread.join(_POLL_SECONDS)
    return result


def _log_failure(error: Exception) -> dict[str, Any]:
    """Log an unexpected error, and return the result of the task that it ended."""
    _log.warning("task_failed exception=%(exception)s\n%(traceback)s", describe_exception(error))
    return {"failed": type(error).__name__}
