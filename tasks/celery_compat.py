"""Isolates the use of undocumented Celery and kombu APIs.

``pyproject.toml`` lists the tested versions. A test checks that each name below exists in the installed version.

Surviving broker outages:

- ``celery.worker.consumer:Consumer.create_task_handler``
- ``celery.worker.consumer:Consumer.on_connection_error_before_connected``
- ``celery.worker.consumer:Consumer.on_connection_error_after_connected``

Acknowledging a running task and reporting its result (the thread pool's ``executor`` attribute is also replaced):

- ``celery.worker.request:Request.on_accepted``
- ``celery.worker.request:Request.acknowledge``
- ``celery.worker.request:Request.send_event``

Passing acknowledgements and monitoring events from task threads to the event loop:

- ``celery.worker.consumer:Consumer.register_with_event_loop``
- ``celery.worker.consumer:Consumer.call_soon``
- ``celery.worker.consumer:Consumer._flush_events``

Queue consumption order:

- ``kombu.utils.scheduling:priority_cycle.consume``
- ``kombu.utils.scheduling:priority_cycle.rotate``

Inspecting a worker's pool and queues:

- ``celery.concurrency.thread:TaskPool.num_processes``
- ``celery.concurrency.prefork:TaskPool.num_processes``
- ``celery.concurrency.solo:TaskPool.num_processes``
- ``celery.app.amqp:Queues.consume_from``

Redis connections and unacknowledged messages:

- ``kombu.transport.redis:Channel.pool``
- ``kombu.transport.redis:Channel.QoS``
- ``kombu.transport.redis:QoS.restore_by_tag``
- ``kombu.transport.redis:QoS.restore_unacked``
- ``kombu.transport.virtual:QoS.append``
- ``kombu.transport.virtual:QoS.ack``
- ``kombu.transport.virtual:QoS.reject``

Remote commands from ``celery inspect`` and ``celery control``:

- ``celery.worker.control:Panel.meta``

Running the worker command without Celery's full CLI, and naming the log file:

- ``celery.bin.worker:worker``
- ``celery.bin.worker:detach``
- ``celery.bin.base:CLIContext``
- ``celery.utils.nodenames:node_format``
"""

from __future__ import annotations

import logging
import math
import random
import re
import socket
import threading
import time
import warnings
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any, ClassVar, Final

import click
import redis
from celery import Celery
from celery.bin.base import CLIContext
from celery.bin.worker import detach, worker
from celery.concurrency.prefork import TaskPool as Processes
from celery.concurrency.solo import TaskPool as Solo
from celery.concurrency.thread import TaskPool as Threads
from celery.exceptions import CPendingDeprecationWarning
from celery.utils.nodenames import node_format
from celery.worker.consumer import Consumer as CeleryConsumer
from celery.worker.control import Panel, control_command
from celery.worker.request import Request
from kombu import compression
from kombu.exceptions import KombuError
from kombu.transport import virtual
from kombu.transport.redis import Channel, QoS
from kombu.utils.scheduling import priority_cycle

from outbox_mail.config.broker_versions import find_broker_version_problem
from outbox_mail.constants import EVENT_QUEUES, QUEUES, UPKEEP_QUEUE
from outbox_mail.outbox.deliver.pre_send_errors import describe_exception

from .results import IncompleteTaskError

__all__ = ("Consumer", "Solo", "detach", "node_format", "worker")

_MAX_CONNECTIONS: Final = 1000
_RECONNECT_DELAY_SECONDS: Final = 2.0
_RECEIVE_PAUSE_SECONDS: Final = 1.0
_HEARTBEAT_EVENT_SECONDS: Final = 10.0
"""The interval between the events that show a worker as online in Flower. Each is a Redis command."""
_PREFETCH_COUNT: Final = 4
"""The number of tasks that a worker prefetches. The rest stay in the broker, available to other workers."""
_MAX_RUNNING_TASKS: Final = 20_000
"""The limit on running tasks, which only wait for their outcomes. The worker's queues fill up long before."""

_POOLS: Final = {"threads": Threads, "prefork": Processes, "processes": Processes, "solo": Solo}
_QUEUE_PRIORITIES: Final[dict[str, int]] = {
    UPKEEP_QUEUE: 0,
    **{name: priority for queues in (QUEUES, EVENT_QUEUES) for priority, name in queues.items()},
}

_MALFORMED_MESSAGE_ERRORS: Final = (AttributeError, LookupError, RecursionError, TypeError, ValueError)
"""The exceptions that kombu raises for a malformed queue entry."""

_OPTIONAL_TEXT_HEADERS: Final = ("shadow", "root_id", "parent_id", "group", "argsrepr", "kwargsrepr", "eta", "expires")

_MONITORING_COMMANDS: Final = ("enable_events", "disable_events", "heartbeat")
"""Control commands that only affect monitoring in Flower."""

_log = logging.getLogger(__name__)
_task_thread: Final = threading.local()
_event_buffer_lock: Final = threading.Lock()
"""Before version 5.7, Celery drops the monitoring events that a thread adds to the buffer during a flush."""


class PriorityRoundRobin(priority_cycle):
    """Consumes queues in priority order.

    Queues with the same priority, such as ``mail.high`` and ``events.high``, take turns.
    """

    can_take_tasks: ClassVar[Callable[[str], bool]] = lambda _name: True

    def consume(self, n: int) -> list[str]:
        """Return the queues from which to fetch the next task. kombu asks again at least once a second."""
        return list(filter(PriorityRoundRobin.can_take_tasks, self.items[:n]))

    def update(self, names: Iterable[str]) -> None:
        """Sort the queues by priority. Before version 5.7, kombu passes them in random order."""
        super().update(sorted(names, key=lambda name: _QUEUE_PRIORITIES.get(name, math.inf)))

    def rotate(self, last_used: str) -> None:
        """Move the most recently used queue behind the other queues that have the same priority."""
        same_priority = [
            index for index, name in enumerate(self.items) if name.partition(".")[2] == last_used.partition(".")[2]
        ]
        names = [self.items[index] for index in same_priority if self.items[index] != last_used]
        for index, name in zip(same_priority, [*names, last_used], strict=False):
            self.items[index] = name


class ReportingRequest(Request):
    """A Celery request that reports an incomplete task to Flower as FAILURE or RETRY, with its result and runtime."""

    _incomplete: IncompleteTaskError | None = None

    def __init__(self, *args: Any, connection_errors: tuple[type[Exception], ...] | None = None, **kwargs: Any) -> None:
        # kombu raises AttributeError if a task is acknowledged after its connection was lost, and Celery would exit.
        super().__init__(*args, connection_errors=(*(connection_errors or ()), AttributeError), **kwargs)

    def on_failure(self, exc_info: Any, *args: Any, **kwargs: Any) -> None:
        """Send the monitoring event of an incomplete task, which Celery only acknowledges."""
        super().on_failure(exc_info, *args, **kwargs)
        # billiard wraps the original exception.
        error = getattr(exc_info.exception, "exc", exc_info.exception)
        if isinstance(error, IncompleteTaskError):
            self._incomplete = error
            self.send_event("task-failed" if error.has_failed else "task-retried")

    def send_event(self, kind: str, **fields: Any) -> None:
        """Send a monitoring event."""
        with _event_buffer_lock:
            super().send_event(kind, **self._add_result(fields))

    def _add_result(self, fields: dict[str, Any]) -> dict[str, Any]:
        """Add the result and runtime to an event's fields if the task failed or will be retried.

        Flower's search covers task results but not exceptions.
        """
        if self._incomplete:
            fields |= {
                "result": str(self._incomplete),
                "runtime": time.time() - self.time_start,
                "exception": repr(self._incomplete),
                "traceback": None,
            }
        return fields


class DedicatedRequest(ReportingRequest):
    """A request that the running task can acknowledge early."""

    def on_accepted(self, pid: int, time_accepted: float) -> None:
        """Store the request in a thread-local variable for ``release_prefetch_slot()``.

        This applies only to the thread pool. Other pools call this method from the main thread.
        """
        if threading.current_thread() is not threading.main_thread():
            _task_thread.request = self
        super().on_accepted(pid, time_accepted)


class QuietRequest(DedicatedRequest):
    """A request for a frequent periodic task, which is reported to Flower only if it did some work or failed.

    The task must set ``send_events=False``, or Celery announces it before the result is known.
    """

    def send_event(self, kind: str, **fields: Any) -> None:
        """Announce the task together with its outcome, unless every count in its result is zero."""
        is_idle = kind == "task-succeeded" and not re.search(r": [1-9]", fields["result"])
        if is_idle or kind == "task-started" or not (self.eventer and self.eventer.enabled):
            return
        with _event_buffer_lock:
            self.eventer.send("task-received", uuid=self.id, name=self.name, args="()", kwargs="{}", retries=0)
            self.eventer.send(kind, uuid=self.id, **self._add_result(fields))


def release_prefetch_slot() -> bool:
    """Acknowledge the running task early, so that the worker can fetch another task.

    Return True on success, or False in a prefork or solo pool, where this function does nothing.
    """
    if request := getattr(_task_thread, "request", None):
        request.acknowledge()
    return request is not None


class Consumer(CeleryConsumer):
    """A Celery consumer that survives lost connections and malformed queue entries.

    After a connection is lost, kombu can raise ``AttributeError`` while it restores or acknowledges tasks. Celery
    does not treat that as a connection error, so the worker would exit (https://github.com/celery/kombu/issues/582).
    This consumer reconnects instead. Losing the affected tasks is safe, because the relay republishes them.
    """

    receive_failed = False
    """Whether receiving the latest valid task raised an internal error."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        if problem := find_broker_version_problem():
            raise SystemExit(f"tasks: {problem}")
        # Workers are independent, and discovering the others would add a second to every start.
        kwargs |= {"without_mingle": True, "without_gossip": True}
        kwargs["heartbeat_interval"] = kwargs.get("heartbeat_interval") or _HEARTBEAT_EVENT_SECONDS
        if isinstance(kwargs["pool"], Threads):
            kwargs["initial_prefetch_count"] = _PREFETCH_COUNT
            kwargs["pool"].executor = ThreadPoolExecutor(_MAX_RUNNING_TASKS, "task")
        self._wakeup_reader, self._wakeup_writer = socket.socketpair()
        self._wakeup_writer.setblocking(False)
        super().__init__(*args, **kwargs)
        known: tuple[type[Exception], ...] = self.conninfo.connection_errors
        self.connection_errors = (*known, *_MALFORMED_MESSAGE_ERRORS)

    def register_with_event_loop(self, hub: Any) -> None:
        """Let ``call_soon()`` wake the event loop."""
        super().register_with_event_loop(hub)
        hub.add_reader(self._wakeup_reader, self._wakeup_reader.recv, 4096)

    def call_soon(self, *args: Any, **kwargs: Any) -> Any:
        """Schedule a callback, such as an acknowledgement, and wake the event loop.

        Before version 5.7, kombu's loop would sleep until its next timer, and fetch no tasks in the meantime.
        """
        callback = super().call_soon(*args, **kwargs)
        with suppress(BlockingIOError):
            self._wakeup_writer.send(b"\0")
        return callback

    def _flush_events(self) -> None:
        with _event_buffer_lock:
            super()._flush_events()

    def create_task_handler(self, *args: Any, **kwargs: Any) -> Callable[[Any], None]:
        """Return a handler that drops malformed tasks, and requeues valid tasks if receiving them raises an error.

        Celery's default handler would leave such tasks unacknowledged until they filled the worker's prefetch limit.
        """
        handle = super().create_task_handler(*args, **kwargs)
        # Without a limit, timers would keep far-future tasks in memory, along with every copy that Redis redelivers.
        max_countdown = timedelta(seconds=self.app.conf.broker_transport_options["visibility_timeout"])

        def on_message(message: Any) -> None:
            try:
                _validate_payload(message.payload)
                _validate_headers(message)
                _validate_eta(message.headers.get("eta"), max_countdown)
            except (*_MALFORMED_MESSAGE_ERRORS, OverflowError, KombuError) as error:
                _log.error("task_refused", extra={"problem": f"{type(error).__name__} while parsing the task"})
                message.reject()
                return
            # A time limit could have a child process killed, along with the other messages that it is sending.
            message.headers["timelimit"] = None
            try:
                handle(message)
            except self.conninfo.connection_errors:
                raise
            except Exception as error:  # noqa: BLE001 - the message is valid, so any error is the worker's
                self._requeue_after_error(message, error)
            else:
                self.receive_failed = False

        return on_message

    def _requeue_after_error(self, message: Any, error: Exception) -> None:
        self.receive_failed = True
        _log.error("task_receive_failed", extra=describe_exception(error))
        if not message.acknowledged:
            message.requeue()
        # Lets a healthy worker fetch the task first.
        time.sleep(_RECEIVE_PAUSE_SECONDS)

    def on_connection_error_before_connected(self, exc: Exception) -> None:
        """Wait briefly before reconnecting to the broker.

        Otherwise Celery would retry in a tight loop when the broker is reachable but rejects commands, for example
        because it is out of memory.
        """
        super().on_connection_error_before_connected(exc)
        time.sleep(random.uniform(0.5, 1) * _RECONNECT_DELAY_SECONDS)  # noqa: S311 - jitter, not a secret

    def on_connection_error_after_connected(self, exc: Exception) -> None:
        """Clean up a lost connection, and log any error instead of raising it."""
        # This warning about long-running tasks would mislead operators during an outage.
        warnings.filterwarnings("ignore", r"\s*In Celery 5\.1 we introduced", CPendingDeprecationWarning)
        _clean_up_connection(self, super().on_connection_error_after_connected, exc)


def protect_connection_cleanup(consumer: Any) -> None:
    """Let an application's own consumer reconnect if it loses the broker while a delivery task is unacknowledged."""
    clean_up = consumer.on_connection_error_after_connected
    consumer.on_connection_error_after_connected = partial(_clean_up_connection, consumer, clean_up)


def _clean_up_connection(consumer: Any, clean_up: Callable[[Exception], None], cause: Exception) -> None:
    try:
        # Otherwise an error in closing the connection would skip the rest, such as cancelling the application's tasks.
        consumer.connection.connection_errors += (AttributeError,)
        clean_up(cause)
    except Exception as error:  # noqa: BLE001 - cleaning up a dead connection may raise anything
        _log.warning("broker_connection_cleanup_failed", extra={"error": type(error).__name__})
        consumer.connection = None


def _validate_payload(payload: Any) -> None:
    """Raise ``TypeError`` or ``ValueError`` if a task's payload is malformed or embeds other tasks."""
    arguments, keywords, embedded = payload
    if not (isinstance(arguments, list) and isinstance(keywords, dict) and isinstance(embedded, dict)):
        raise TypeError("malformed task payload. Expected Celery's [args, kwargs, embed] format: a list and two dicts")
    if any(embedded.values()):
        raise ValueError("tasks with callbacks, chains or chords are not supported. Send each task separately")


def _validate_headers(message: Any) -> None:
    """Raise an exception if a task header that Celery reads is malformed.

    Any error after this check can then be attributed to the worker rather than to the task.
    """
    headers = message.headers
    texts = [headers["id"], headers["task"]]
    texts += [headers[name] for name in _OPTIONAL_TEXT_HEADERS if headers.get(name) is not None]
    if not all(isinstance(text, str) for text in texts) or not isinstance(message.delivery_info, dict):
        raise TypeError(
            "a Celery task header has the wrong type. Ids and names must be strings, and delivery_info must be a dict"
        )
    if headers.get("stamped_headers") or headers.get("stamps"):
        raise ValueError("Celery task stamps are not supported. Send the task without stamped headers")
    for name in ("eta", "expires"):
        if headers.get(name) is not None:
            datetime.fromisoformat(headers[name]).astimezone(UTC)


def _validate_eta(eta: Any, max_delay: timedelta) -> None:
    """Raise ``TypeError`` or ``ValueError`` if ``eta`` is invalid or more than ``max_delay`` in the future."""
    if eta is None:
        return
    at = datetime.fromisoformat(eta)
    if (at if at.tzinfo else at.replace(tzinfo=UTC)) - datetime.now(UTC) > max_delay:
        raise ValueError(
            f"the task's ETA is more than {max_delay.total_seconds():g} s in the future. Use a shorter countdown"
        )


class _OutboxQoS(QoS):
    """A kombu ``QoS`` class that keeps most unacknowledged messages only in memory, and discards malformed ones.

    kombu copies each message to Redis until it is acknowledged, which costs two round trips. If the worker dies, the
    relay republishes the ids long before the visibility timeout would restore that copy. Only countdown tasks, which
    wait in a worker for minutes, and tasks that return to their queue are copied.
    """

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._in_memory: dict[str, Any] = {}

    def append(self, message: Any, delivery_tag: str) -> None:
        """Record a received message."""
        if isinstance(message.headers, dict) and message.headers.get("eta"):
            super().append(message, delivery_tag)
        else:
            virtual.QoS.append(self, message, delivery_tag)
            self._in_memory[delivery_tag] = message

    def ack(self, delivery_tag: str) -> None:
        """Forget a message."""
        if self._in_memory.pop(delivery_tag, None) is None:
            super().ack(delivery_tag)
        else:
            virtual.QoS.ack(self, delivery_tag)

    def reject(self, delivery_tag: str, requeue: bool = False) -> None:
        """Discard a message, or return it to its queue."""
        if requeue:
            self._copy_to_redis(delivery_tag)
            super().reject(delivery_tag, requeue=True)
        else:
            self.ack(delivery_tag)

    def restore_unacked(self, client: Any = None) -> None:
        """Return all unacknowledged messages to their queues."""
        for delivery_tag in list(self._in_memory):
            self._copy_to_redis(delivery_tag)
        super().restore_unacked(client)

    def _copy_to_redis(self, delivery_tag: str) -> None:
        message = self._in_memory.pop(delivery_tag, None)
        if message is not None:
            # A message that does not name its queue cannot return to it.
            with suppress(*_MALFORMED_MESSAGE_ERRORS):
                super().append(message, delivery_tag)

    def restore_by_tag(self, tag: Any, client: Any = None, leftmost: bool = False) -> None:
        """Return a message to its queue, or discard it if it is malformed."""
        try:
            super().restore_by_tag(tag, client, leftmost)
        except _MALFORMED_MESSAGE_ERRORS as error:
            _log.error("task_refused", extra={"problem": f"{type(error).__name__} while restoring the task"})
            self.ack(tag)


def restrict_broker_input(*, allow_control: bool) -> None:
    """Protect the worker against malformed tasks, compressed tasks and unwanted remote control commands.

    Call this function before the worker starts. If ``allow_control`` is false, the worker still responds to ``celery
    inspect`` and Flower, but rejects commands that would stop it or slow it down.
    """
    Channel.QoS = _OutboxQoS
    for kind in compression.encoders():
        # Valid tasks are never compressed, and a decompression bomb could exhaust memory.
        # The encoder stays, because a destination function may publish the application's tasks from this process.
        compression.register(compression.get_encoder(kind)[0], _reject_compressed_task, kind)
    if allow_control:
        return
    for name, metadata in list(Panel.meta.items()):
        # Workers use ``hello`` to share revoked tasks.
        if name == "hello" or (metadata.type == "control" and name not in _MONITORING_COMMANDS):
            control_command(name=name)(_reject_control_command)


def _reject_compressed_task(_body: Any) -> Any:
    raise ValueError("compressed tasks are not supported. Turn off task_compression in the sending application")


def _reject_control_command(_state: Any, **_: Any) -> dict[str, str]:
    return {"error": "control commands are disabled for this worker. Set OUTBOX_MAIL_REMOTE_CONTROL=all to enable them"}


def create_redis_client(app: Celery, timeout_seconds: float) -> redis.Redis:
    """Create a thread-safe Redis client for the broker, with a timeout. Redis and kombu errors propagate."""
    connection = app.connection_for_write(
        connect_timeout=timeout_seconds,
        transport_options={
            **app.conf.broker_transport_options,
            "socket_timeout": timeout_seconds,
            "socket_connect_timeout": timeout_seconds,
            "max_connections": _MAX_CONNECTIONS,
        },
    )
    # Closing the channel closes the connections that it has opened. The pool reconnects when it is used.
    with connection:
        return redis.Redis(connection_pool=connection.channel().pool)


def preload_worker_modules() -> None:
    """Import the modules that Celery would otherwise load when a worker starts."""
    _ = Celery(set_as_current=False).Worker


def find_pool_problem(pool: Any, options: Mapping[str, Any]) -> str | None:
    """Return an error message if the Celery pool or worker options are unsupported, otherwise None.

    ``pool`` is a pool class or a name such as ``threads``.
    """
    if options.get("autoscale"):
        # The thread pool cannot be resized, and rate limits are shared among a fixed number of processes.
        return "--autoscale is not supported. Set OUTBOX_MAIL_WORKER_CONCURRENCY, or start more workers"
    if pool not in _POOLS and not (isinstance(pool, type) and issubclass(pool, tuple(_POOLS.values()))):
        return "unsupported Celery pool. The value of --pool must be threads, prefork or solo"
    return None


def get_pool_sizes(pool: Any) -> tuple[int, int]:
    """Return ``(number of child processes, threads per process)`` for a Celery pool.

    The number of child processes is 0 unless the pool is a prefork pool.
    """
    return (pool.num_processes, 1) if isinstance(pool, Processes) else (0, pool.num_processes)


def list_consumed_queues(app: Celery) -> list[str]:
    """Return the names of the queues that this worker consumes, as selected by ``--queues``."""
    return sorted(app.amqp.queues.consume_from)


class _PoolChoice(click.Choice):  # type: ignore[type-arg]  # not generic in Click 8.1
    """The Click parameter type for ``--pool``, which accepts only the supported pools.

    Celery's own parameter type would silently replace an explicit ``prefork`` with the configured thread pool.
    """

    name = "pool"

    def __init__(self) -> None:
        super().__init__(tuple(_POOLS))

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if value in {"eventlet", "gevent"}:
            self.fail(
                f"{value} is not supported because monkey-patching must happen before the service loads. Use threads "
                "as the --pool value",
                param,
                ctx,
            )
        return _POOLS[super().convert(value, param, ctx)]


def parse_worker_options(app: Any, options: Sequence[str]) -> click.Context:
    """Parse ``celery worker`` options and return the Click context.

    Celery's full command-line interface is bypassed because its imports use about 15 MB of extra memory.
    """
    pool = next(option for option in worker.params if option.name == "pool")
    pool.type, pool.default = _PoolChoice(), app.conf.worker_pool
    obj = CLIContext(app=app, no_color=False, workdir=None, quiet=False)
    context: click.Context = worker.make_context(
        "celery worker", list(options), obj=obj, auto_envvar_prefix="CELERY_WORKER"
    )
    return context
