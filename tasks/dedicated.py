"""The logging, signal handling and startup checks of a process that runs only the outbox.

Importing this module takes over the process. Celery imports it because ``celeryconfig`` lists it.
"""

import logging
import os
import signal
from pathlib import Path
from typing import Any

from celery import signals as celery_signals

from outbox_mail.mail.providers.startup_check import warn_if_email_disabled
from outbox_mail.operations.schema.version_check import wait_for_schema
from outbox_mail.outbox.deliver.thread_pool import optimize_python_for_threads
from outbox_mail.outbox.signals import Signals
from outbox_mail.runtime.application_celery import use_application_celery_app
from outbox_mail.telemetry.logs import configure_logging
from outbox_mail.telemetry.probes import get_worst_state
from outbox_mail.telemetry.setup import configure_telemetry

from . import process
from .celery_compat import (
    find_pool_problem,
    node_format,
    restrict_broker_input,
    shorten_incomplete_tracebacks,
    skip_busy_queues,
)
from .heartbeat import HeartbeatStep, StartHeartbeatStep
from .own_tasks import OwnTasksStep


@celery_signals.setup_logging.connect
def _set_up_logging(logfile: str | None = None, **_: Any) -> None:
    # Handling this signal disables Celery's logging setup, so logs have one format and omit task arguments.
    if logfile:
        file = os.open(logfile, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o640)
        os.dup2(file, 2)
        os.close(file)
    configure_logging(process.get_settings().log_level, process.get_settings().log_format)
    if not logging.getLogger().isEnabledFor(logging.DEBUG):
        # Each outcome has its own log line, which Celery's line with the task's result would repeat.
        logging.getLogger("celery.app.trace").setLevel(max(logging.WARNING, logging.getLogger().level))


def _check_pool(worker: Any) -> None:
    problem = find_pool_problem(worker.pool_cls, worker.options)
    if problem:
        raise SystemExit(f"tasks: {problem}")


@celery_signals.beat_init.connect
def _initialize_beat(sender: Any, **_: Any) -> None:
    logged = Signals()
    # An application that hosts the tasks may use another scheduler.
    health = getattr(sender.scheduler, "check_health", None)
    configure_telemetry(process.get_settings(), logged, port=process.get_settings().beat_metrics_port, health=health)
    # Beat's signal handler ends the wait by raising SystemExit.
    wait_for_schema(process.get_settings(), logged, process="beat", wait=process.stopping.wait)


@celery_signals.worker_init.connect
def _initialize_worker(sender: Any, **_: Any) -> None:
    """Validate the configuration and set up telemetry and shutdown handling when a Celery worker starts."""
    try:
        _check_pool(sender)
        process.check_configuration()
    except SystemExit as error:
        logfile = getattr(sender, "logfile", None)
        if logfile:
            # A background worker, such as one started by `celery multi`, can only report errors in its log file.
            with Path(node_format(logfile, sender.hostname)).open("a", encoding="utf-8") as file:
                file.write(f"{error}\n")
        raise
    process.celery_app = sender.app
    skip_busy_queues(process.can_take_tasks)
    _restore_application_app()
    sender.app.steps["worker"].update((process.WaitForMigrationsStep, StartHeartbeatStep))
    sender.app.steps["consumer"].update((HeartbeatStep, OwnTasksStep))
    restrict_broker_input(allow_control=process.get_settings().remote_control == "all")
    port = process.get_settings().worker_metrics_port
    if port:
        port += process.worker_number - 1
    health = process.worker_group.share_health(
        process.worker_number,
        lambda: get_worst_state(check() for check in process.health_checks),
        stale_seconds=process.get_settings().health_stale_seconds,
    )
    configure_telemetry(process.get_settings(), process.signals, port=port, health=health)
    process.signals.subscribe(process.minute_stats)
    optimize_python_for_threads()
    shorten_incomplete_tracebacks()
    process.start_shutdown_thread()


@celery_signals.celeryd_after_setup.connect
@celery_signals.worker_process_init.connect
def _restore_application_app(**_: Any) -> None:
    # Celery has just made the worker's app the default. Only destinations call the application's code.
    if process.get_settings().destinations:
        use_application_celery_app(process.celery_app)


@celery_signals.worker_ready.connect
def _install_shutdown_signal_handlers(**_: Any) -> None:
    """Handle SIGINT and SIGQUIT like SIGTERM. Celery's handlers could abort the main thread while it holds a lock."""
    for number in (signal.SIGINT, signal.SIGQUIT):
        signal.signal(number, signal.getsignal(signal.SIGTERM))


@celery_signals.worker_ready.connect
def _finish_startup(**_: Any) -> None:
    if process.worker_number == 1:
        warn_if_email_disabled(process.get_settings())


celery_signals.worker_shutting_down.connect(process.request_shutdown)
celery_signals.worker_shutdown.connect(process.close_components)
celery_signals.worker_process_shutdown.connect(process.close_components)
