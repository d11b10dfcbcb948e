"""What a worker process holds: settings, signals and the parts of delivery, made when first needed in each process."""

from __future__ import annotations

import functools
import os
import queue
import signal
import threading
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

from celery import bootsteps
from celery import signals as celery_signals
from celery.exceptions import WorkerShutdown

from outbox_mail.constants import DELIVER_EVENTS_TASK, DELIVER_TASK, EVENT_QUEUES, QUEUES, Priority
from outbox_mail.errors import OutboxMailError
from outbox_mail.mail.providers.startup_check import require_choice, say_what_is_left
from outbox_mail.operations.schema.version_check import wait_for_schema
from outbox_mail.outbox.db.pool import Database
from outbox_mail.outbox.deliver.delivery import Delivery
from outbox_mail.outbox.deliver.lock_monitor import start_lock_monitors
from outbox_mail.outbox.deliver.rate_limit_store import ShareLookup
from outbox_mail.outbox.deliver.thread_pool import Senders, tune_interpreter
from outbox_mail.outbox.signals import Signals
from outbox_mail.outbox.stats.per_minute import MinuteCounts, MinuteWriter
from outbox_mail.runtime.periodic_jobs import Upkeep
from outbox_mail.runtime.wiring import (
    compose_database,
    compose_delivery,
    compose_event_delivery,
    compose_senders,
    compose_stores,
)
from outbox_mail.settings import Settings, load_settings
from outbox_mail.telemetry.log_signals import LogSignals
from outbox_mail.telemetry.logs import configure_logging
from outbox_mail.telemetry.setup import observe

from . import app
from .celery_compat import distrust_broker, find_pool_problem, node_format, redis_client
from .countdowns import Countdowns
from .rate_limit_store import ANSWER_SECONDS, RedisBook

signals: Final = Signals()
_minutes: Final = MinuteCounts()
number = 1
"""Which of the workers that were started together this is."""
senders_number = 1
"""How many messages this process sends at once; a pool's child sends one."""
leaving: Final = threading.Event()
"""Set when the worker was told to leave: what is claimed is finished, nothing more is claimed."""
_told_to_leave: Final = queue.SimpleQueue[None]()
"""What a signal's handler may touch: the lock of anything else may be held by what it interrupted."""

_lock: Final = threading.Lock()


class Parts(NamedTuple):
    """What delivers in one process."""

    database: Database
    mail: Delivery | None
    """None: there is no provider."""
    events: Delivery | None
    """None: there are no destinations."""
    senders: Senders
    """All channels' own."""
    minutes: MinuteWriter

    @property
    def deliveries(self) -> list[Delivery]:
        """Of each channel that there is."""
        return [each for each in (self.mail, self.events) if each]


_parts: Final[dict[int, Parts]] = {}
"""By process id."""


@functools.cache
def settings() -> Settings:
    """The settings, read once."""
    return load_settings()


def parts() -> Parts:
    """This process's own. A pool's child makes others: a connection that is older than its process is shared."""
    with _lock:
        if (pid := os.getpid()) not in _parts:
            database, mail, events = _composed()
            writer = MinuteWriter(_minutes, database.shared_connection)
            _parts[pid] = Parts(database, mail, events, compose_senders(settings(), senders_number), writer)
            writer.start()
            start_lock_monitors(_parts[pid].senders, _parts[pid].deliveries, leaving.wait)
        return _parts[pid]


def _composed() -> tuple[Database, Delivery | None, Delivery | None]:
    mail = None
    if not settings().only_events:
        mail = compose_delivery(
            settings(),
            signals,
            process="worker",
            countdowns=_countdowns(DELIVER_TASK, QUEUES),
            book=partial(_book, prefix="outbox_mail:limit"),
        )
    database = mail.database if mail else compose_database(settings(), signals, process="worker")
    events = compose_event_delivery(
        settings(),
        signals,
        database,
        countdowns=_countdowns(DELIVER_EVENTS_TASK, EVENT_QUEUES),
        book=partial(_book, prefix="outbox_mail:event_limit"),
    )
    return database, mail, events


def _countdowns(task: str, queues: Mapping[Priority, str]) -> Countdowns:
    return Countdowns(
        app,
        task,
        queues,
        ceiling_seconds=settings().countdown_ceiling_seconds,
        outstanding=settings().countdowns_outstanding,
    )


def upkeep() -> Upkeep:
    """Beat's jobs, as this process does them."""
    return Upkeep(settings(), parts().database, compose_stores(settings()), signals, leaving.wait)


def _book(share: ShareLookup, *, prefix: str) -> RedisBook:
    # Longer than any send and the wait before it: a lease that ends early lets one too many begin.
    lease_seconds = settings().send_deadline_seconds + 30
    return RedisBook(
        lambda: redis_client(app, ANSWER_SECONDS),
        share,
        lease_seconds=lease_seconds,
        longest_pause_seconds=settings().max_retry_after_seconds,
        prefix=prefix,
    )


@celery_signals.setup_logging.connect
def _set_up_logging(logfile: str | None = None, **_: Any) -> None:
    # Connected, so that Celery leaves logging alone: one configuration, one format, no arguments in any record.
    if logfile:
        file = os.open(logfile, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o640)
        os.dup2(file, 2)
        os.close(file)
    configure_logging(settings().log_level, settings().log_format)


@functools.cache
def check(*, detached: bool = False) -> None:
    """Refuse to start with settings that can't work; the parts themselves are made by whoever sends.

    Once is enough for all workers that are forked afterwards. ``detached``: the worker will leave its terminal.
    """
    try:
        require_choice(settings(), detached=detached)
        database, *deliveries = _composed()
        database.close()
        for made in filter(None, deliveries):
            made.dispatch.close()
    except OutboxMailError as error:
        raise SystemExit(f"tasks: {error}") from None


def _check_pool(worker: Any) -> None:
    if problem := find_pool_problem(worker.pool_cls, worker.options):
        raise SystemExit(f"tasks: {problem}")


class SchemaCheck(bootsteps.StartStopStep):
    """Delays a worker's consumer and heartbeat until the database is migrated."""

    def start(self, _parent: Any) -> None:
        """Wait for the schema. Celery's signal handlers are installed by now, so SIGTERM ends the wait."""
        if not wait_for_schema(settings(), signals, process="worker", wait=leaving.wait):
            raise WorkerShutdown(0)


@celery_signals.beat_init.connect
def _start_beat(**_: Any) -> None:
    logged = Signals()
    logged.subscribe(LogSignals())
    # Beat's signal handler ends the wait by raising SystemExit.
    wait_for_schema(settings(), logged, process="beat", wait=leaving.wait)


@celery_signals.worker_init.connect
def _start(sender: Any, **_: Any) -> None:
    """Check and prepare a worker, whichever command or Celery application loaded these tasks."""
    try:
        _check_pool(sender)
        check()
    except SystemExit as refusal:
        if logfile := getattr(sender, "logfile", None):
            # A worker in the background, as `celery multi` starts them, has no other place to say it.
            with Path(node_format(logfile, sender.hostname)).open("a", encoding="utf-8") as file:
                file.write(f"{refusal}\n")
        raise
    sender.app.steps["worker"].add(SchemaCheck)
    distrust_broker(takes_orders=settings().remote_control == "all")
    port = settings().worker_metrics_port
    observe(settings(), signals, port=port and port + number - 1)
    signals.subscribe(_minutes)
    tune_interpreter()
    threading.Thread(target=_leave_when_told, name="leave", daemon=True).start()


def _leave_when_told() -> None:
    _told_to_leave.get()
    leaving.set()
    for made in list(_parts.values()):
        made.database.stop()
        made.senders.leave()


@celery_signals.worker_shutting_down.connect
def _leave(**_: Any) -> None:
    _told_to_leave.put(None)


@celery_signals.worker_ready.connect
def _leave_in_one_way(**_: Any) -> None:
    """Whatever signal says so. Celery's others break its main thread off in any place, which may hold a lock then."""
    for number in (signal.SIGINT, signal.SIGQUIT):
        signal.signal(number, signal.getsignal(signal.SIGTERM))


@celery_signals.worker_ready.connect
def _say_it_once(**_: Any) -> None:
    if number == 1:
        say_what_is_left(settings())


@celery_signals.worker_shutdown.connect
@celery_signals.worker_process_shutdown.connect
def _close(**_: Any) -> None:
    if made := _parts.pop(os.getpid(), None):
        made.senders.leave()
        # What a provider accepts now must be written down.
        made.senders.join()
        made.minutes.leave()
        for delivery in made.deliveries:
            delivery.dispatch.close()
        made.database.close()
