"""Celery's own scheduler, which also writes down that it turns."""

from __future__ import annotations

import logging
from contextlib import suppress
from typing import Any

from celery.beat import Scheduler as CeleryScheduler
from celery.beat import SchedulingError
from celery.schedules import schedule
from kombu.exceptions import KombuError

from outbox_mail.constants import UPKEEP_QUEUE, WAITS_FOR_BROKER
from outbox_mail.outbox.heartbeat import REPORT_SECONDS, Progress
from outbox_mail.settings import load_settings

from .broker_identity import SeenMark

_log = logging.getLogger(__name__)


class Scheduler(CeleryScheduler):
    """Reports progress from its own loop: when the loop hangs it falls silent. Never sleeps longer than a report.

    It remembers nothing beyond its process. Celery's default keeps a file of pickles, by which whoever can write there
    runs code as beat's user.
    """

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        self._progress = Progress("beat", load_settings().database_url.get_secret_value())
        super().__init__(*args, **kwargs)
        self._mark = SeenMark(self.app)
        self._reached = False

    def setup_schedule(self) -> None:
        """Jobs with an interval are due at once: beat may be started anew more often than they run."""
        super().setup_schedule()
        for entry in self.schedule.values():
            if isinstance(entry.schedule, schedule):
                entry.last_run_at -= entry.schedule.run_every

    def tick(self, *args: Any, **kwargs: Any) -> float:
        """Send what is due; returns the seconds until the next look."""
        self._mind_the_clock()
        if not self._reaches_broker():
            self._progress.report(WAITS_FOR_BROKER)
            return REPORT_SECONDS
        seconds = super().tick(*args, **kwargs)
        self._progress.report("scheduling", self._mark.details())
        return min(float(seconds), REPORT_SECONDS)

    def _reaches_broker(self) -> bool:
        """Whether it did of late. Celery would wait for that within a tick, and beat would seem to be missing."""
        if not self._reached:
            try:
                self.connection.ensure_connection(max_retries=1, interval_start=0, interval_step=0)
            except (KombuError, OSError) as error:
                _log.warning("broker_unavailable", extra={"reason": str(error), "retry_in_seconds": REPORT_SECONDS})
                return False
            self._reached = True
        return True

    def apply_entry(self, entry: Any, producer: Any = None) -> None:
        """Ask for a job, unless as many wait as there are: no worker takes them, and one run of each will do."""
        with suppress(Exception):
            # A broker that is away is Celery's to report.
            queue = self.app.amqp.queues[UPKEEP_QUEUE](producer.channel)
            if queue.queue_declare().message_count >= len(self.schedule):
                return
        super().apply_entry(entry, producer=producer)

    def apply_async(self, *args: Any, **kwargs: Any) -> Any:
        """Ask for a job. After a failure the next one connects anew, and Celery writes no 10 kB of tracebacks.

        When Redis has failed over, the old connection is healthy, but leads to a server that takes no writes any more.
        """
        try:
            return super().apply_async(*args, **kwargs)
        except SchedulingError as error:
            _log.warning("job_not_asked_for", extra={"reason": str(error)})
            # Celery makes these once, and keeps them.
            self.__dict__.pop("producer", None)
            self.__dict__.pop("connection").close()
            self._reached = False
            return None

    def _mind_the_clock(self) -> None:
        """A clock that was put back would else silence a job until it has caught up with the last run."""
        for entry in self.schedule.values():
            now = entry.default_now()
            if entry.schedule.maybe_make_aware(entry.last_run_at) > now:
                entry.last_run_at = now
                self.populate_heap()

    def close(self) -> None:
        """Beat leaves in good order."""
        self._progress.forget()
        super().close()
