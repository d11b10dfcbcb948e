"""The jobs that ask workers to drain the changes of a Sync, and to restore its triggers.

The relay *checks* for due changes after a trigger's notification. Otherwise the survey of the event channel checks for
it, so an idle Sync costs no transaction. Without a Sync, neither job runs.

A check reads every uncommitted change of a bulk statement, and email must not wait for that. If a check is slow or
fails, the relay therefore stops checking for a while, and assumes that changes are due.
"""

import logging
import time
from collections.abc import Iterable, Mapping
from typing import Any, Final

import psycopg
from psycopg import Connection

from outbox_mail.config.validation import is_slug
from outbox_mail.errors import find_migration_advice
from outbox_mail.events.destinations.config import MAX_NAME_LENGTH
from outbox_mail.runtime.sync_tasks import DRAIN_TASK, RESTORE_TASK, SYNCS

from .polling import RelayContext
from .scheduler import ScheduledJob

CHANGES_TABLE: Final = "outbox_sync_changes"
"""The payload of a trigger's notification."""
CHECK_TIMEOUT_SECONDS: Final = 0.025
RESTORE_SECONDS: Final = 60.0
_MIN_CHECK_SECONDS: Final = 0.1
"""The shortest interval between checks, which lets a stream of changes be drained in pages."""
_POLL_SECONDS: Final = 0.5
"""The interval between checks while notifications are off."""
_SUSPEND_SECONDS: Final = 5.0

# Each ORDER BY selects the index, and starts at the end that a drain has not yet filled with dead rows.
_LIST_DUE_SQL: Final = """ARRAY(
    SELECT s.name FROM unnest(string_to_array('{names}', ' ')) s (name) WHERE coalesce(
        (SELECT true FROM outbox_sync_changes c WHERE c.destination = s.name AND NOT c.is_bulk AND c.due_at <= now()
            ORDER BY c.due_at DESC LIMIT 1),
        (SELECT true FROM outbox_sync_changes c WHERE c.destination = s.name AND c.is_bulk AND c.due_at <= now()
            ORDER BY c.due_at DESC LIMIT 1)))"""

_log = logging.getLogger(__name__)


class SyncRequests:
    """Requests the work on each Sync that a running worker has."""

    def __init__(self, context: RelayContext) -> None:
        self._context = context
        self._destinations: list[str] = []
        self._list_due_sql = ""
        self._checked_at = self._suspended_until = 0.0
        self._has_warned = False
        self._drain_job = ScheduledJob(run=self._request_drains, is_enabled=False)
        self._restore_job = ScheduledJob(run=self._request_restores, is_enabled=False)
        self.jobs = [self._drain_job, self._restore_job]
        context.jobs += self.jobs

    @property
    def survey_sql(self) -> str | None:
        """An expression for the destinations with due changes, or None unless the survey must check for them."""
        return self._list_due_sql if self._drain_job.is_enabled and self._drain_job.is_skipped else None

    def adapt_to_workers(self, workers: Mapping[str, Mapping[str, Any]], new_names: Iterable[str]) -> None:
        """Learn the Syncs from the workers' heartbeats. A new worker may belong to a release with new triggers."""
        found = self._context.broker.list_syncs(workers.values())
        # The names become part of a statement.
        destinations = sorted(name for name in found if is_slug(name, MAX_NAME_LENGTH))
        if destinations != self._destinations or any(SYNCS in workers[name] for name in new_names):
            self._restore_job.due_at = self._context.broker_retry_at
        self._destinations = destinations
        self._list_due_sql = _LIST_DUE_SQL.format(names=" ".join(destinations))
        for job in self.jobs:
            job.is_enabled = bool(destinations)

    def check_now(self) -> None:
        """Check as soon as the shortest interval and the backoff after a broker error allow."""
        self._drain_job.due_at = max(self._checked_at + _MIN_CHECK_SECONDS, self._context.broker_retry_at)
        self._drain_job.resume()

    def _request_restores(self, _connection: Connection[Any]) -> float:
        for destination in self._destinations:
            self._context.broker.request_sync_task(RESTORE_TASK, destination)
        return RESTORE_SECONDS

    def _request_drains(self, connection: Connection[Any]) -> float:
        self._checked_at = time.monotonic()
        due = self._list_due(connection) if self._checked_at >= self._suspended_until else None
        for destination in self._destinations if due is None else due:
            self._context.broker.request_sync_task(DRAIN_TASK, destination)
        if not self._context.waiter.is_listening:
            return _MIN_CHECK_SECONDS if due else _POLL_SECONDS
        if due is None:
            return _SUSPEND_SECONDS
        self._drain_job.skip()
        return _MIN_CHECK_SECONDS

    def _list_due(self, connection: Connection[Any]) -> list[str] | None:
        """Return the destinations that have due changes, or None if the check fails."""
        try:
            with connection.transaction():
                connection.execute(f"SET LOCAL statement_timeout = {CHECK_TIMEOUT_SECONDS * 1000:.0f}")
                due: list[str] = connection.execute(f"SELECT {self._list_due_sql}").fetchall()[0][0]
        except (psycopg.errors.QueryCanceled, psycopg.errors.LockNotAvailable, psycopg.ProgrammingError) as error:
            self._suspended_until = time.monotonic() + _SUSPEND_SECONDS
            if (advice := find_migration_advice(error)) and not self._has_warned:
                self._has_warned = True
                _log.warning("sync_changes_unreadable", extra={"advice": advice})
            return None
        self._has_warned = False
        return due
