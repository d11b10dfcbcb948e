"""The relay's periodic jobs, which fail expired messages and resume messages that no longer need to wait."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from psycopg import Connection

from outbox_mail.constants import Priority
from outbox_mail.events.priority_inheritance import Cursor, find_inheritable_priorities, raise_blocker_priorities
from outbox_mail.operations.holds.expiry import process_expired_holds
from outbox_mail.outbox import transitions
from outbox_mail.outbox.holds import circuit_breaker, parking
from outbox_mail.outbox.relay_survey import Survey
from outbox_mail.outbox.signals import Signals
from outbox_mail.settings import Settings

from .admission import Admission
from .broker import ChannelConfig
from .scheduler import Job

EXPIRE_SECONDS: Final = 5.0
IDLE_SECONDS: Final = 1.0
"""Seconds between checks for waiting messages that can be resumed, when there is no recent activity."""
BUSY_SECONDS: Final = 0.04
"""Seconds between checks while messages delayed by an ordering key are being resumed."""
NEXT_PAGE_SECONDS: Final = 0.1
"""Seconds between two pages of blocked ordering keys."""
KEYS_PER_BATCH: Final = 500
NEWEST_WAITS: Final = 200
"""The number of waiting messages of each priority that are checked every second, however many older ones wait."""


class Housekeeping:
    """The relay's periodic jobs for one channel. Every job returns the number of seconds until its next run.

    The ``publish`` callback is called when a job has made waiting messages ready for publishing.
    """

    def __init__(
        self,
        config: ChannelConfig,
        settings: Settings,
        signals: Signals,
        admission: Admission,
        publish: Callable[[], None],
    ) -> None:
        self._outbox, self._publish = config.outbox, publish
        self._signals = signals.for_channel(config.outbox.name)
        self._batch = settings.relay_batch_size
        self._admission = admission
        self._key: str | None = None
        self._has_several_pages = False
        self._priority_cursors = dict.fromkeys(Priority, Cursor())
        self.jobs: dict[Job, Callable[[Survey], bool]] = {
            self.fail_expired_messages: lambda survey: survey.has_expired,
            self._release_unblocked_messages: lambda survey: survey.has_parked,
            self._release_newest_messages: lambda survey: survey.has_parked,
            self._find_backlogs: lambda survey: survey.has_parked or bool(admission.backlogs),
            self._release_due_probes: lambda survey: survey.has_open_breakers,
        }
        if self._outbox.related:
            self.jobs[self._raise_blocker_priorities] = lambda survey: survey.has_parked

    def find_needed_jobs(self, survey: Survey) -> dict[Job, bool]:
        """Return each job, and whether it may have anything to do."""
        needed = {job: is_needed(survey) for job, is_needed in self.jobs.items()}
        needed[self.process_ended_holds] = survey.has_ended_holds
        return needed

    def fail_expired_messages(self, connection: Connection[Any]) -> float:
        """Mark a batch of expired messages as FAILED. Return the number of seconds until this job should run again."""
        ended = transitions.fail_expired_messages(connection, self._outbox, limit=self._batch, as_relay=True)
        for failed in ended:
            self._signals.emit(failed)
        return 0.0 if len(ended) == self._batch else EXPIRE_SECONDS

    def process_ended_holds(self, connection: Connection[Any]) -> float:
        """Close or reschedule the holds that have ended. Return the seconds until this job should run again."""
        process_expired_holds(connection, self._outbox)
        return IDLE_SECONDS

    def _find_backlogs(self, connection: Connection[Any]) -> float:
        self._admission.find_backlogs(connection)
        if self._admission.backlogs:
            self._publish()
        return IDLE_SECONDS

    def _release_due_probes(self, connection: Connection[Any]) -> float:
        if circuit_breaker.release_due_probes(connection, self._outbox):
            self._publish()
        return IDLE_SECONDS

    def _release_unblocked_messages(self, connection: Connection[Any]) -> float:
        after = self._key
        released, self._key = parking.release_unblocked_messages(
            connection, self._outbox, keys=KEYS_PER_BATCH, after=after
        )
        self._has_several_pages = after is not None or self._key is not None
        if released:
            self._publish()
            return BUSY_SECONDS
        return IDLE_SECONDS if self._key is None else NEXT_PAGE_SECONDS

    def _release_newest_messages(self, connection: Connection[Any]) -> float:
        if self._has_several_pages and parking.release_newest_messages(connection, self._outbox, limit=NEWEST_WAITS):
            self._publish()
            return BUSY_SECONDS
        return IDLE_SECONDS

    def _raise_blocker_priorities(self, connection: Connection[Any]) -> float:
        total = 0
        for priority in find_inheritable_priorities(connection):
            raised, self._priority_cursors[priority] = raise_blocker_priorities(
                connection, priority, limit=KEYS_PER_BATCH, after=self._priority_cursors[priority]
            )
            total += raised
            if self._priority_cursors[priority] != Cursor():
                total += self._raise_newest_blockers(connection, priority)
        if total:
            self._publish()
            return BUSY_SECONDS
        return IDLE_SECONDS

    def _raise_newest_blockers(self, connection: Connection[Any], priority: Priority) -> int:
        due_at = parking.find_start_of_newest(connection, self._outbox, priority, limit=NEWEST_WAITS)
        if due_at is None:
            return 0
        raised, _ = raise_blocker_priorities(connection, priority, limit=NEWEST_WAITS, after=Cursor(due_at))
        return raised
