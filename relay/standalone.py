"""``outbox-mail run``: relay, senders and upkeep in one process, without a broker.

Several may run, and beside Celery workers, too: the table decides who gets a message.
"""

from __future__ import annotations

import logging
import os
import signal
import sys
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, suppress
from datetime import UTC, datetime, time, timedelta
from functools import partial
from typing import Any, Final
from uuid import UUID

from psycopg import Connection

from outbox_mail.constants import FILL_SEARCH_SECONDS, Priority
from outbox_mail.errors import DatabaseUnavailableError, OutboxMailError
from outbox_mail.events.destinations.config import destinations_of
from outbox_mail.events.routes import announce_routes
from outbox_mail.mail.providers.startup_check import require_choice, say_what_is_left
from outbox_mail.operations.schema.version_check import wait_for_schema
from outbox_mail.outbox.deliver.delivery import Delivery
from outbox_mail.outbox.deliver.lock_monitor import start_lock_monitors
from outbox_mail.outbox.deliver.rate_limit_store import LocalBook
from outbox_mail.outbox.deliver.thread_pool import Senders, tune_interpreter
from outbox_mail.outbox.heartbeat import Progress, Reporter
from outbox_mail.outbox.process_registry import uses_broker
from outbox_mail.outbox.signals import Signals
from outbox_mail.outbox.stats.per_minute import MinuteCounts, MinuteWriter
from outbox_mail.runtime.periodic_jobs import Upkeep
from outbox_mail.runtime.wiring import (
    compose_database,
    compose_delivery,
    compose_event_delivery,
    compose_senders,
    compose_stores,
    details_of,
)
from outbox_mail.settings import Settings, load_settings
from outbox_mail.telemetry.setup import observe

from .broker import Broker, Feed, Task
from .wiring import compose_relay

_log = logging.getLogger(__name__)

_SWEEP_AT: Final = time(3, 17)
"""As beat has it: by the clock, since an interval of a day would begin anew with each start."""


class OwnSenders(Broker):
    """Takes the relay's ids for the senders of this process."""

    def __init__(
        self,
        senders: Senders,
        deliveries: Mapping[str, Delivery],
        connect: Callable[[], AbstractContextManager[Connection[Any]]],
    ) -> None:
        """``deliveries``: by the name of their channel."""
        self._senders, self._deliveries, self._connect = senders, deliveries, connect

    def publish(self, tasks: Sequence[Task], published_at: datetime) -> int:  # noqa: ARG002 - nothing keeps it
        """Queue the ids; a sender that is faster than the relay's commit waits for it."""
        for task in tasks:
            self._senders.take(self._deliveries[task.feed.outbox.name], task.priority, list(map(UUID, task.ids)))
        return sum(len(task.ids) for task in tasks)

    def room(self, feed: Feed) -> Mapping[Priority, int]:
        """Return the free places in the delivery queue. A suspended channel has none."""
        if self._senders.is_suspended(self._deliveries[feed.outbox.name]):
            return dict.fromkeys(Priority, 0)
        return self._senders.room()

    def fronts(self, feed: Feed) -> Mapping[Priority, datetime]:
        """Beside a relay that has a broker it knows best what is lost, and what merely waits there."""
        with suppress(DatabaseUnavailableError), self._connect() as connection:
            if not uses_broker(connection):
                return super().fronts(feed)
        return {}

    def close(self) -> None:
        """The senders leave after the relay."""


def main() -> int:
    """Run until SIGTERM or SIGINT; 2 when settings can't work."""
    signals, leaving = Signals(), threading.Event()
    try:
        settings = load_settings()
        require_choice(settings)
        mail = None if settings.only_events else compose_delivery(settings, signals, process="run", book=LocalBook)
        database = mail.database if mail else compose_database(settings, signals, process="run")
        events = compose_event_delivery(settings, signals, database, book=LocalBook)
        deliveries = {each.channel.outbox.name: each for each in (mail, events) if each}
        senders = compose_senders(settings, settings.worker_concurrency)
        broker = OwnSenders(senders, deliveries, database.shared_connection)
        relay = compose_relay(settings, signals, broker, mail=mail is not None)
        observe(settings, signals, port=settings.worker_metrics_port or settings.relay_metrics_port, table=True)
        say_what_is_left(settings)
        tune_interpreter()
    except OutboxMailError as error:
        print(f"run: {error}", file=sys.stderr)  # noqa: T201 - the command's answer
        return 2
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: relay.stop())
    if not wait_for_schema(settings, signals, process="run", wait=relay.wait):
        return 0
    start_lock_monitors(senders, list(deliveries.values()), leaving.wait)
    upkeep = Upkeep(settings, database, compose_stores(settings), signals, leaving.wait)
    for job, first_seconds, pause_seconds in (
        (upkeep.reap, 0.0, lambda: settings.reap_interval_seconds),
        (upkeep.retain, 0.0, lambda: settings.retention_interval_seconds),
        (upkeep.sweep, _seconds_to_sweep(), _seconds_to_sweep),
        (upkeep.fill_search, 0.0, lambda: FILL_SEARCH_SECONDS),
    ):
        threading.Thread(target=repeat, args=(job, first_seconds, pause_seconds, leaving), daemon=True).start()
    reporters = _reporters(settings, senders)
    signals.subscribe(counts := MinuteCounts())
    minutes = MinuteWriter(counts, database.shared_connection)
    minutes.start()
    _log.info("run_started", extra={"pid": os.getpid()})
    relay.run()
    leaving.set()
    database.stop()
    senders.leave()
    senders.join()
    minutes.leave()
    for reporter in reporters:
        reporter.leave()
    for delivery in deliveries.values():
        delivery.dispatch.close()
    database.close()
    _log.info("run_stopped", extra={"pid": os.getpid()})
    return 0


def repeat(
    job: Callable[[], None], first_seconds: float, pause_seconds: Callable[[], float], leaving: threading.Event
) -> None:
    """Do a job again and again until the process leaves. One run that fails is not the last."""
    seconds = first_seconds
    while not leaving.wait(seconds):
        try:
            job()
        except Exception as error:  # noqa: BLE001 - else nothing would free stuck messages any more
            _log.error("upkeep_failed", extra={"exception": type(error).__name__})
        seconds = pause_seconds()


def _seconds_to_sweep() -> float:
    now = datetime.now(UTC)
    today = now.replace(hour=_SWEEP_AT.hour, minute=_SWEEP_AT.minute, second=0)
    return ((today if today > now else today + timedelta(days=1)) - now).total_seconds()


def _reporters(settings: Settings, senders: Senders) -> list[Reporter]:
    """To health and ``doctor`` this process is what it does; the relay reports by itself."""
    url, details = settings.database_url.get_secret_value(), details_of(settings)
    announce = partial(announce_routes, destinations_of(settings).described)
    reporters = [
        Reporter(Progress("worker", url, announce), senders.doing, lambda: details),
        Reporter(Progress("beat", url), lambda: "scheduling", dict),
    ]
    for reporter in reporters:
        reporter.start()
    return reporters


if __name__ == "__main__":
    sys.exit(main())
