"""Decides whether a worker of an application's own Celery app can deliver, and prints the decision.

The process belongs to the application, so no problem of the outbox stops it. This module must import without the
``service`` extra, to be able to report that the extra is missing.
"""

import sys
from collections.abc import Collection, Mapping
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from typing import Any, Final

from celery import Celery
from celery import signals as celery_signals
from celery.utils.nodenames import node_format
from kombu import Exchange, Queue  # type: ignore[attr-defined]  # exported lazily

from outbox_mail import constants
from outbox_mail.errors import ConfigurationError, OutboxMailError

from .tenant_schedulers import publish_once_for_all_tenants

ALL_QUEUES: Final = (constants.UPKEEP_QUEUE, *constants.QUEUES.values(), *constants.EVENT_QUEUES.values())
_POOLS: Final = {f"celery.concurrency.{name}": name for name in ("prefork", "thread", "solo")}
_ALTERNATIVE: Final = "or remove register_tasks() and start `outbox-mail run`, which needs no Celery"
_BROKER_PROBLEM: Final = f"unsupported Celery broker. Use Redis as the broker_url, {_ALTERNATIVE}"


def prepare_worker(worker: Any, options: Mapping[str, Any]) -> None:
    """Arrange for a starting worker to deliver, if it consumes the app's default queue or names an outbox queue."""
    queues = _choose_queues(worker.app, options)
    if queues:
        # The error is raised again, and reported, when the worker is set up.
        with suppress(ConfigurationError):
            import_hosted().prepare_worker(worker.app)

    # By the time of this signal, logging is set up and the pool has not started.
    @celery_signals.celeryd_after_setup.connect(weak=False)
    def start_delivery(**_: Any) -> None:
        try:
            _check_worker(worker, queues)
            import_hosted().start_delivery(worker, queues)
        except OutboxMailError as error:
            _decline_delivery(worker, str(error))


def prepare_beat(app: Celery, scheduler: Any, job_names: Collection[str]) -> None:
    """Let a starting beat schedule the outbox's periodic jobs, or print what prevents that."""
    if not _uses_redis(app):
        # A tenant-aware scheduler renames the entries.
        for name in [name for name, entry in scheduler.schedule.items() if entry.task in job_names]:
            scheduler.schedule.pop(name, None)
        _print_line(f"beat schedules no outbox jobs: {_BROKER_PROBLEM}")
        return
    app.amqp.queues.add(get_queue(app, constants.UPKEEP_QUEUE))
    publish_once_for_all_tenants(scheduler, job_names)
    try:
        import_hosted().prepare_beat(app)
    except OutboxMailError as error:
        _print_line(f"beat cannot write its heartbeat: {error}")


def import_hosted() -> Any:
    """Return the module that delivers, or raise ``ConfigurationError`` if a dependency is missing."""
    try:
        return import_module(f"{__package__}.hosted")
    except ImportError as error:
        raise ConfigurationError(f"{error.name or error} is not installed. Install outbox-mail[service]") from None


def print_worker_status(worker: Any, status: str) -> None:
    """Write one line to the worker's log file or standard error. The application's logging could discard it."""
    log_path = Path(node_format(worker.logfile, worker.hostname)) if worker.logfile else None
    _print_line(f"this worker {status}", log_path)


def get_queue(app: Celery, name: str) -> Queue:
    """Return the app's declaration of an outbox queue, or a new one."""
    # Without an exchange of its own, the queue would be bound to the application's default exchange.
    return app.amqp.queues.get(name) or Queue(name, Exchange(name), routing_key=name)


def get_pool_name(worker: Any) -> str | None:
    """Return ``prefork``, ``thread`` or ``solo``, or None for any other pool."""
    for pool_class in worker.pool_cls.__mro__:
        if pool_class.__module__ in _POOLS:
            return _POOLS[pool_class.__module__]
    return None


def has_fixed_queue_order(app: Celery) -> bool:
    """Return whether the app's workers empty one queue before they take tasks from the next."""
    return app.conf.broker_transport_options.get("queue_order_strategy") in {"priority", "sorted"}


def _choose_queues(app: Celery, options: Mapping[str, Any]) -> list[str]:
    selected = _parse_queue_names(options.get("queues"))
    excluded = _parse_queue_names(options.get("exclude_queues"))
    queues = [name for name in ALL_QUEUES if name in selected]
    for name in queues:
        # Celery resolves --queues next, and the app may forbid it to create missing queues.
        app.amqp.queues.add(get_queue(app, name))
    if not queues and (not selected or app.conf.task_default_queue in selected):
        queues = list(ALL_QUEUES)
    return [name for name in queues if name not in excluded]


def _parse_queue_names(option: Any) -> list[str]:
    if isinstance(option, str):
        return option.split(",")
    return list(option or ())


def _decline_delivery(worker: Any, reason: str) -> None:
    """Leave the outbox's tasks to other workers. Exit if this worker has no other purpose."""
    print_worker_status(worker, f"delivers nothing: {reason}")
    if not _has_application_queues(worker.app):
        raise SystemExit(1)
    worker.app.amqp.queues.deselect(ALL_QUEUES)


def _has_application_queues(app: Celery) -> bool:
    return bool(set(app.amqp.queues.consume_from) - set(ALL_QUEUES))


def _print_line(text: str, log_path: Path | None = None) -> None:
    line = f"outbox-mail: {' '.join(text.split())}\n"
    if log_path:
        with log_path.open("a", encoding="utf-8") as file:
            file.write(line)
    elif sys.__stderr__:
        # Celery redirects sys.stderr to a logger.
        sys.__stderr__.write(line)
        sys.__stderr__.flush()


def _uses_redis(app: Celery) -> bool:
    return bool(app.connection_for_read().get_transport_cls().driver_type == "redis")


def _check_worker(worker: Any, queues: list[str]) -> None:
    """Raise ``ConfigurationError`` if the worker's options or the app's settings rule out delivery."""
    app = worker.app
    if not _uses_redis(app):
        raise ConfigurationError(_BROKER_PROBLEM)
    if not queues:
        raise ConfigurationError("its -Q and -X options select no outbox queue")
    if get_pool_name(worker) is None:
        raise ConfigurationError(f"unsupported Celery pool. Use --pool=prefork, threads or solo, {_ALTERNATIVE}")
    if not {"json", "application/json"} & set(app.conf.accept_content):
        raise ConfigurationError("the outbox's tasks use the JSON serializer. Add 'json' to accept_content")
    options = app.conf.broker_transport_options
    if options.get("sep") == ".":
        # kombu would take the end of a name such as mail.high for a priority, and never deliver the task.
        raise ConfigurationError(
            f"the outbox's queue names contain a dot. Choose another 'sep' in broker_transport_options, {_ALTERNATIVE}"
        )
    if 0 not in options.get("priority_steps", (0,)):
        raise ConfigurationError(
            f"the outbox's tasks have priority 0. Add 0 to 'priority_steps' in broker_transport_options, {_ALTERNATIVE}"
        )
    if (app.conf.task_default_priority or has_fixed_queue_order(app)) and _has_application_queues(app):
        raise ConfigurationError(
            "with task_default_priority or queue_order_strategy, your tasks and the outbox's could wait for each "
            f"other's whole backlog. Start a separate worker with -Q {','.join(ALL_QUEUES)}, {_ALTERNATIVE}"
        )
