"""The worker's heartbeat. It stops when the consumer's loop or a delivery thread hangs, or tasks cannot be received."""

from __future__ import annotations

import threading
import time
from functools import partial
from typing import Any, Final

from celery import bootsteps

from outbox_mail.constants import WAITS_FOR_BROKER
from outbox_mail.events.destinations.config import destinations_of
from outbox_mail.events.routes import announce_routes
from outbox_mail.outbox.heartbeat import REPORT_SECONDS, Progress, Reporter
from outbox_mail.outbox.process_registry import QUEUES_TAKEN
from outbox_mail.outbox.relay_queries import BROKER_LOST
from outbox_mail.runtime.wiring import details_of

from . import app, process
from .broker_identity import SeenMark
from .celery_compat import sizes_of, taken_queues

_LOOP_LIMIT_SECONDS: Final = 3 * REPORT_SECONDS


class ProgressStep(bootsteps.StartStopStep):
    """Stamps from the consumer's own loop that it turns; a thread beside it writes that down.

    While the broker is away the loop does not turn, and that is no fault of the worker: it says that it waits.
    """

    requires = ("celery.worker.consumer.connection:Connection",)

    def __init__(self, parent: Any, **_: Any) -> None:
        super().__init__(parent)
        parent.progress = self
        self._consumer = parent
        self._turned_at: float | None = None
        self._reached = threading.Event()
        """The broker, once."""
        self._lost_at: float | None = None
        """When the broker was lost last, and with it perhaps what it was just handing over."""
        self._timer: Any = None
        self._reporter: Reporter | None = None
        self.children = 0
        """How many send mail; 0: this process does, with its threads."""

    def begin(self, pool: Any) -> None:
        """Report from now on."""
        self.children, process.senders_number = sizes_of(pool)
        settings = process.settings()
        details, mark = details_of(settings), SeenMark(app)
        announce = partial(announce_routes, destinations_of(settings).described)
        progress = Progress("worker", settings.database_url.get_secret_value(), announce)
        if settings.destinations:
            progress.announce()
        self._reporter = Reporter(
            progress,
            self.doing,
            lambda: (
                details
                | {"processes": self.children or 1, QUEUES_TAKEN: taken_queues(app)}
                | self._loss()
                | mark.details()
            ),
        )
        self._reporter.start()

    def start(self, parent: Any) -> None:
        """The consumer is connected."""
        self._turn()
        self._reached.set()
        self._timer = parent.timer.call_repeatedly(REPORT_SECONDS / 2, self._turn)

    def stop(self, _parent: Any) -> None:
        """The broker is lost, or the worker leaves."""
        if self._timer is not None:
            self._timer.cancel()
        if self._turned_at is not None:
            self._turned_at, self._lost_at = None, time.monotonic()

    def shutdown(self, _parent: Any) -> None:
        """The worker has left its loop for good."""
        if self._reporter is not None:
            self._reporter.leave()

    def _loss(self) -> dict[str, float]:
        return {} if self._lost_at is None else {BROKER_LOST: time.monotonic() - self._lost_at}

    def _turn(self) -> None:
        self._turned_at = time.monotonic()

    def doing(self) -> str | None:
        """What the worker does; None when it hangs or cannot receive tasks."""
        # Not to tell of a wait that is but the start.
        self._reached.wait(REPORT_SECONDS)
        if self._turned_at is None:
            return WAITS_FOR_BROKER
        if time.monotonic() - self._turned_at > _LOOP_LIMIT_SECONDS or self._consumer.receive_failed:
            return None
        return "handing out to child processes" if self.children else process.parts().senders.doing()


class FirstWord(bootsteps.StartStopStep):
    """Has the worker report before it reaches the broker: one that can't is at work, and says what it waits for."""

    requires = ("celery.worker.components:Pool", process.SchemaCheck)

    def start(self, parent: Any) -> None:
        """Its pool is there, the consumer is not connected yet."""
        parent.consumer.progress.begin(parent.pool)


app.steps["consumer"].add(ProgressStep)
app.steps["worker"].add(FirstWord)
