"""Isolates the use of undocumented Celery and kombu APIs, together with ``_consumer.py`` and ``_redis_qos.py``.

``pyproject.toml`` lists the tested versions. A test checks that each name below exists in the installed version.

Acknowledging a running task and reporting its result:

- ``celery.worker.request:Request.on_accepted``
- ``celery.worker.request:Request.acknowledge``
- ``celery.worker.request:Request.send_event``

Capturing a task's exception:

- ``celery.app.trace:ExceptionInfo``

Queue consumption order:

- ``kombu.utils.scheduling:priority_cycle.consume``
- ``kombu.utils.scheduling:priority_cycle.rotate``
- ``kombu.transport.redis:Channel._brpop_start``
- ``kombu.transport.redis:Channel.active_queues``
- ``kombu.transport.redis:Channel.client``

Inspecting a worker's pool and queues:

- ``celery.concurrency.thread:TaskPool.num_processes``
- ``celery.concurrency.prefork:TaskPool.num_processes``
- ``celery.concurrency.solo:TaskPool.num_processes``
- ``celery.app.amqp:Queues.consume_from``

Redis connections, and the choice of the ``QoS`` class:

- ``kombu.transport.redis:Channel.pool``
- ``kombu.transport.redis:Channel.QoS``

Remote commands from ``celery inspect`` and ``celery control``:

- ``celery.worker.control:Panel.meta``

Running the worker command without Celery's full CLI, and naming the log file:

- ``celery.bin.worker:worker``
- ``celery.bin.worker:detach``
- ``celery.bin.base:CLIContext``
- ``celery.utils.nodenames:node_format``
"""

import math
import re
import sys
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import lru_cache
from typing import Any, ClassVar, Final

import click
import redis
from celery import Celery
from celery.app import trace
from celery.bin.base import CLIContext
from celery.bin.worker import detach, worker
from celery.concurrency.prefork import TaskPool as Processes
from celery.concurrency.solo import TaskPool as Solo
from celery.concurrency.thread import TaskPool as Threads
from celery.utils.nodenames import node_format
from celery.worker.control import Panel, control_command
from celery.worker.request import Request
from kombu import compression
from kombu.transport.redis import Channel
from kombu.utils.scheduling import priority_cycle

from outbox_mail.constants import EVENT_QUEUES, QUEUES, UPKEEP_QUEUE

from ._consumer import Consumer
from ._redis_qos import OutboxQoS
from .results import IncompleteTaskError

__all__ = ("Consumer", "Solo", "detach", "node_format", "worker")

_MAX_CONNECTIONS: Final = 1000

_POOLS: Final = {"threads": Threads, "prefork": Processes, "processes": Processes, "solo": Solo}
_QUEUE_PRIORITIES: Final[dict[str, int]] = {
    UPKEEP_QUEUE: 0,
    **{name: priority for queues in (QUEUES, EVENT_QUEUES) for priority, name in queues.items()},
}

_MONITORING_COMMANDS: Final = ("enable_events", "disable_events", "heartbeat")
"""Control commands that only affect monitoring in Flower."""

_RECHECK_QUEUES_SECONDS: Final = 0.05
"""The timeout for fetching a task while a worker skips a queue. Redis rounds it up to its next timer tick."""
_FRACTIONAL_TIMEOUT_REDIS_VERSION: Final = 6

_task_thread: Final = threading.local()
_start_kombu_fetch: Final = Channel._brpop_start  # noqa: SLF001 - listed above
_CeleryExceptionInfo: Final = trace.ExceptionInfo


class PriorityRoundRobin(priority_cycle):
    """Consumes queues in priority order.

    Queues with the same priority, such as ``mail.high`` and ``events.high``, take turns.
    """

    can_take_tasks: ClassVar[Callable[[str], bool]] = lambda _name: True

    def consume(self, n: int) -> list[str]:
        """Return the queues from which to fetch the next task. kombu asks again after each task or timeout."""
        return list(filter(PriorityRoundRobin.can_take_tasks, self.items[:n]))

    def update(self, names: Iterable[str]) -> None:
        """Sort the queues by priority, whatever the order in which they were declared."""
        super().update(sorted(names, key=lambda name: _QUEUE_PRIORITIES.get(name, math.inf)))

    def rotate(self, last_used: str) -> None:
        """Move the most recently used queue behind the other queues that have the same priority."""
        same_priority = [
            index for index, name in enumerate(self.items) if name.partition(".")[2] == last_used.partition(".")[2]
        ]
        names = [self.items[index] for index in same_priority if self.items[index] != last_used]
        for index, name in zip(same_priority, [*names, last_used], strict=False):
            self.items[index] = name


def skip_busy_queues(can_take_tasks: Callable[[str], bool]) -> None:
    """Make the worker fetch tasks from a queue only while ``can_take_tasks()`` returns True for the queue's name."""
    PriorityRoundRobin.can_take_tasks = can_take_tasks
    Channel._brpop_start = _start_fetch  # type: ignore[method-assign, assignment]  # noqa: SLF001 - listed above


def _start_fetch(channel: Channel) -> None:
    # A queue cannot join a BRPOP that is already waiting. In kombu's usual wait of a second, a worker that has
    # recovered from a brief stall would run out of messages.
    skips_queue = not all(map(PriorityRoundRobin.can_take_tasks, channel.active_queues))
    if skips_queue and _supports_fractional_timeouts(channel):
        _start_kombu_fetch(channel, _RECHECK_QUEUES_SECONDS)
    else:
        _start_kombu_fetch(channel)


@lru_cache(maxsize=1)
def _supports_fractional_timeouts(channel: Channel) -> bool:
    try:
        major_version = int(str(channel.client.info("server")["redis_version"]).partition(".")[0])
    except redis.ResponseError, KeyError, ValueError:
        return False
    return major_version >= _FRACTIONAL_TIMEOUT_REDIS_VERSION


def shorten_incomplete_tracebacks() -> None:
    """Make Celery capture only the last frame of an ``IncompleteTaskError``, whose traceback nobody reads.

    Celery copies the code of every frame twice, which takes a fifth of a worker's time while messages wait for limits.
    """
    trace.ExceptionInfo = _capture_exception


def _capture_exception(exc_info: Any = None, **options: Any) -> Any:
    error_type, error, traceback = exc_info or sys.exc_info()
    while isinstance(error, IncompleteTaskError) and traceback and traceback.tb_next:
        traceback = traceback.tb_next
    return _CeleryExceptionInfo((error_type, error, traceback), **options)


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
            # The traceback forms a cycle with billiard's large copy of it, which only a rare full collection frees.
            self._incomplete = error.with_traceback(None)
            self.send_event("task-failed" if error.has_failed else "task-retried")

    def send_event(self, kind: str, **fields: Any) -> None:
        """Send a monitoring event."""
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
        self.eventer.send("task-received", uuid=self.id, name=self.name, args="()", kwargs="{}", retries=0)
        self.eventer.send(kind, uuid=self.id, **self._add_result(fields))


def release_prefetch_slot() -> bool:
    """Acknowledge the running task early, so that the worker can fetch another task.

    Return True on success, or False in a prefork or solo pool, where this function does nothing.
    """
    request = getattr(_task_thread, "request", None)
    if request is None:
        return False
    request.acknowledge()
    return True


def restrict_broker_input(*, allow_control: bool) -> None:
    """Protect the worker against malformed tasks, compressed tasks and unwanted remote control commands.

    Call this function before the worker starts. If ``allow_control`` is false, the worker still responds to ``celery
    inspect`` and Flower, but rejects commands that would stop it or slow it down.
    """
    Channel.QoS = OutboxQoS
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
    if isinstance(pool, Processes):
        return pool.num_processes, 1
    return 0, pool.num_processes


def list_consumed_queues(app: Celery) -> list[str]:
    """Return the names of the queues that this worker consumes, as selected by ``--queues``."""
    return sorted(app.amqp.queues.consume_from)


class _PoolChoice(click.Choice[str]):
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
