"""The state and lifecycle of a worker process. Components are created lazily in each process."""

from __future__ import annotations

import functools
import logging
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
from outbox_mail.mail.providers.startup_check import require_configured_provider, warn_if_email_disabled
from outbox_mail.operations.schema.version_check import wait_for_schema
from outbox_mail.outbox.db.pool import Database
from outbox_mail.outbox.deliver.delivery import DeliveryPipeline
from outbox_mail.outbox.deliver.hung_calls import start_hung_call_monitors
from outbox_mail.outbox.deliver.lock_monitor import start_lock_monitors
from outbox_mail.outbox.deliver.rate_limit_store import ShareLookup
from outbox_mail.outbox.deliver.thread_pool import DeliveryThreadPool, optimize_python_for_threads
from outbox_mail.outbox.signals import Signals
from outbox_mail.outbox.stats.per_minute import MinuteStats, MinuteStatsWriter
from outbox_mail.runtime.periodic_jobs import PeriodicJobs
from outbox_mail.runtime.wiring import (
    build_attachment_stores,
    build_database,
    build_email_delivery,
    build_event_delivery,
    build_thread_pool,
)
from outbox_mail.settings import Settings, load_settings
from outbox_mail.telemetry.exporters import flush_exporters
from outbox_mail.telemetry.logs import configure_logging
from outbox_mail.telemetry.probes import HealthCheck, get_worst_state
from outbox_mail.telemetry.setup import configure_telemetry

from . import app
from .celery_compat import create_redis_client, find_pool_problem, node_format, restrict_broker_input
from .countdowns import CeleryRetryScheduler
from .rate_limit_store import REDIS_TIMEOUT_SECONDS, RedisRateLimitStore
from .worker_group import WorkerGroup

signals: Final = Signals()
_minute_stats: Final = MinuteStats()
worker_number = 1
"""This worker's one-based index among the workers started together."""
worker_group = WorkerGroup()
health_checks: Final[list[HealthCheck]] = []
"""The checks behind the HTTP probes. The worker counts as starting until there is one."""
thread_count = 1
"""The number of messages that this process sends concurrently. A prefork child sends one."""
stopping: Final = threading.Event()
"""An event that is set at shutdown. The worker then finishes its current messages and claims no new messages."""
_shutdown_requests: Final = queue.SimpleQueue[None]()
"""The queue for shutdown requests. ``SimpleQueue`` is reentrant, so signal handlers can use it safely."""

_lock: Final = threading.Lock()


class WorkerComponents(NamedTuple):
    """The database, delivery pipelines, thread pool and statistics writer of one worker process."""

    database: Database
    mail: DeliveryPipeline | None
    """The email delivery pipeline, or None if no provider is configured."""
    events: DeliveryPipeline | None
    """The event delivery pipeline, or None if no destinations are configured."""
    thread_pool: DeliveryThreadPool
    """The thread pool that all channels share."""
    stats_writer: MinuteStatsWriter

    @property
    def deliveries(self) -> list[DeliveryPipeline]:
        """The delivery pipelines of the configured channels."""
        return [each for each in (self.mail, self.events) if each]


_components: Final[dict[int, WorkerComponents]] = {}
"""The components of each process, keyed by process id."""


@functools.cache
def get_settings() -> Settings:
    """Load and cache the settings."""
    return load_settings()


def get_components() -> WorkerComponents:
    """Return the ``WorkerComponents`` of the current process, creating them on first use.

    A forked child process gets new components, so that it does not share connections with its parent.
    """
    with _lock:
        if (pid := os.getpid()) not in _components:
            database, mail, events = _build_delivery_pipelines()
            writer = MinuteStatsWriter(_minute_stats, database.shared_connection)
            _components[pid] = WorkerComponents(
                database, mail, events, build_thread_pool(get_settings(), thread_count), writer
            )
            writer.start()
            start_lock_monitors(_components[pid].thread_pool, _components[pid].deliveries, stopping.wait)
            start_hung_call_monitors(_components[pid].deliveries, stopping.wait)
        return _components[pid]


def _build_delivery_pipelines() -> tuple[Database, DeliveryPipeline | None, DeliveryPipeline | None]:
    mail = None
    if not get_settings().only_events:
        mail = build_email_delivery(
            get_settings(),
            signals,
            process="worker",
            countdowns=_build_retry_scheduler(DELIVER_TASK, QUEUES),
            limit_store=partial(_build_rate_limit_store, prefix="outbox_mail:limit"),
        )
    database = mail.database if mail else build_database(get_settings(), signals, process="worker")
    events = build_event_delivery(
        get_settings(),
        signals,
        database,
        countdowns=_build_retry_scheduler(DELIVER_EVENTS_TASK, EVENT_QUEUES),
        limit_store=partial(_build_rate_limit_store, prefix="outbox_mail:event_limit"),
    )
    return database, mail, events


def _build_retry_scheduler(task: str, queues: Mapping[Priority, str]) -> CeleryRetryScheduler:
    return CeleryRetryScheduler(
        app,
        task,
        queues,
        ceiling_seconds=get_settings().countdown_ceiling_seconds,
        outstanding=get_settings().countdowns_outstanding,
    )


def build_periodic_jobs() -> PeriodicJobs:
    """Build the periodic jobs for this process."""
    return PeriodicJobs(
        get_settings(), get_components().database, build_attachment_stores(get_settings()), signals, stopping.wait
    )


def _build_rate_limit_store(share: ShareLookup, *, prefix: str) -> RedisRateLimitStore:
    return RedisRateLimitStore(
        lambda: create_redis_client(app, REDIS_TIMEOUT_SECONDS),
        share,
        longest_pause_seconds=get_settings().max_retry_after_seconds,
        prefix=prefix,
    )


@celery_signals.setup_logging.connect
def _set_up_logging(logfile: str | None = None, **_: Any) -> None:
    # Handling this signal disables Celery's logging setup, so logs have one format and omit task arguments.
    if logfile:
        file = os.open(logfile, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o640)
        os.dup2(file, 2)
        os.close(file)
    configure_logging(get_settings().log_level, get_settings().log_format)
    if not logging.getLogger().isEnabledFor(logging.DEBUG):
        # Each outcome has its own log line, which Celery's line with the task's result would repeat.
        logging.getLogger("celery.app.trace").setLevel(max(logging.WARNING, logging.getLogger().level))


@functools.cache
def check_configuration(*, detached: bool = False) -> None:
    """Validate the worker's configuration, and exit with an error message if it is invalid.

    The result is cached, so workers that are forked later do not repeat the check. Pass ``detached=True`` if the
    worker will run in the background.
    """
    try:
        require_configured_provider(get_settings(), detached=detached)
        database, *deliveries = _build_delivery_pipelines()
        database.close()
        for delivery in filter(None, deliveries):
            delivery.dispatch.close()
    except OutboxMailError as error:
        raise SystemExit(f"tasks: {error}") from None


def _check_pool(worker: Any) -> None:
    if problem := find_pool_problem(worker.pool_cls, worker.options):
        raise SystemExit(f"tasks: {problem}")


class WaitForMigrationsStep(bootsteps.StartStopStep):
    """A Celery bootstep that delays the worker's startup until the database has been migrated."""

    def start(self, _parent: Any) -> None:
        """Wait until the database schema is up to date. SIGTERM interrupts the wait and stops the worker."""
        if not wait_for_schema(get_settings(), signals, process="worker", wait=stopping.wait):
            raise WorkerShutdown(0)


@celery_signals.beat_init.connect
def _initialize_beat(sender: Any, **_: Any) -> None:
    logged = Signals()
    # An application that hosts the tasks may use another scheduler.
    health = getattr(sender.scheduler, "check_health", None)
    configure_telemetry(get_settings(), logged, port=get_settings().beat_metrics_port, health=health)
    # Beat's signal handler ends the wait by raising SystemExit.
    wait_for_schema(get_settings(), logged, process="beat", wait=stopping.wait)


@celery_signals.worker_init.connect
def _initialize_worker(sender: Any, **_: Any) -> None:
    """Validate the configuration and set up telemetry and shutdown handling when a Celery worker starts."""
    try:
        _check_pool(sender)
        check_configuration()
    except SystemExit as error:
        if logfile := getattr(sender, "logfile", None):
            # A background worker, such as one started by `celery multi`, can only report errors in its log file.
            with Path(node_format(logfile, sender.hostname)).open("a", encoding="utf-8") as file:
                file.write(f"{error}\n")
        raise
    sender.app.steps["worker"].add(WaitForMigrationsStep)
    restrict_broker_input(allow_control=get_settings().remote_control == "all")
    port = get_settings().worker_metrics_port
    health = worker_group.share_health(
        worker_number,
        lambda: get_worst_state(check() for check in health_checks),
        stale_seconds=get_settings().health_stale_seconds,
    )
    configure_telemetry(get_settings(), signals, port=port and port + worker_number - 1, health=health)
    signals.subscribe(_minute_stats)
    optimize_python_for_threads()
    threading.Thread(target=_wait_for_shutdown, name="shutdown", daemon=True).start()


def _wait_for_shutdown() -> None:
    _shutdown_requests.get()
    stopping.set()
    for components in list(_components.values()):
        components.database.stop()
        components.thread_pool.shutdown()


@celery_signals.worker_shutting_down.connect
def _request_shutdown(**_: Any) -> None:
    _shutdown_requests.put(None)


@celery_signals.worker_ready.connect
def _install_shutdown_signal_handlers(**_: Any) -> None:
    """Handle SIGINT and SIGQUIT like SIGTERM. Celery's handlers could abort the main thread while it holds a lock."""
    for number in (signal.SIGINT, signal.SIGQUIT):
        signal.signal(number, signal.getsignal(signal.SIGTERM))


@celery_signals.worker_ready.connect
def _log_startup_notice(**_: Any) -> None:
    if worker_number == 1:
        warn_if_email_disabled(get_settings())


@celery_signals.worker_shutdown.connect
@celery_signals.worker_process_shutdown.connect
def _close_components(**_: Any) -> None:
    if components := _components.pop(os.getpid(), None):
        components.thread_pool.shutdown()
        # Wait until the outcomes of sends in flight are recorded.
        components.thread_pool.wait_for_deliveries()
        components.stats_writer.shutdown()
        for delivery in components.deliveries:
            delivery.dispatch.close()
        components.database.close()
    flush_exporters()
