"""All that ``tasks`` uses of Celery beyond what Celery's documentation describes.

``pyproject.toml`` has the versions that it was tried with. A test looks in the installed one for each of these:

The worker's consumer, which survives its broker:

- ``celery.worker.consumer:Consumer.create_task_handler``
- ``celery.worker.consumer:Consumer.on_connection_error_before_connected``
- ``celery.worker.consumer:Consumer.on_connection_error_after_connected``

The order in which queues are emptied:

- ``kombu.utils.scheduling:priority_cycle.rotate``

Which pool a worker has, and which queues:

- ``celery.concurrency.thread:TaskPool.num_processes``
- ``celery.concurrency.prefork:TaskPool.num_processes``
- ``celery.concurrency.solo:TaskPool.num_processes``
- ``celery.app.amqp:Queues.consume_from``

The broker's Redis, and what workers keep there of messages that are under way:

- ``kombu.transport.redis:Channel.pool``
- ``kombu.transport.redis:Channel.QoS``
- ``kombu.transport.redis:QoS.restore_by_tag``
- ``kombu.transport.redis:QoS._remove_from_indices``

The commands that a worker takes from ``celery inspect`` and ``celery control``:

- ``celery.worker.control:Panel.data``
- ``celery.worker.control:Panel.meta``

The worker's command without that of all of Celery, what it loads late, and the name of its log:

- ``celery.bin.worker:worker``
- ``celery.bin.worker:detach``
- ``celery.bin.base:CLIContext``
- ``celery.concurrency:get_implementation``
- ``celery.apps.worker:Worker``
- ``celery.worker.components:Consumer``
- ``celery.worker.loops:synloop``
- ``kombu.transport.redis:Transport``
- ``celery.utils.nodenames:node_format``
"""

from __future__ import annotations

import logging
import random
import time
import traceback
import warnings
from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from importlib import import_module
from typing import Any, Final

import click
import redis
from celery import Celery
from celery.bin.base import CLIContext
from celery.bin.worker import detach, worker
from celery.concurrency import get_implementation
from celery.concurrency.prefork import TaskPool as Processes
from celery.concurrency.solo import TaskPool as Solo
from celery.concurrency.thread import TaskPool as Threads
from celery.exceptions import CPendingDeprecationWarning
from celery.utils.nodenames import node_format
from celery.worker.consumer import Consumer as CeleryConsumer
from celery.worker.control import Panel
from kombu import compression
from kombu.exceptions import KombuError
from kombu.transport.redis import Channel, QoS
from kombu.utils.scheduling import priority_cycle

__all__ = ("Consumer", "detach", "node_format", "worker")

_CONNECTIONS: Final = 1000
_REFUSED_SECONDS: Final = 2.0
_RECEIVE_PAUSE_SECONDS: Final = 1.0
_FETCHED: Final = 4
"""Tasks that wait with their ids for the senders. The others stay with the broker, where each worker can take them."""

_NO_MESSAGE: Final = (AttributeError, LookupError, RecursionError, TypeError, ValueError)
"""What kombu raises when it reads something from a queue that is none of its messages."""

_OPTIONAL_TEXT_HEADERS: Final = ("shadow", "root_id", "parent_id", "group", "argsrepr", "kwargsrepr", "eta", "expires")

_EVENTS: Final = ("enable_events", "disable_events", "heartbeat")
"""Orders that change nothing but what Flower sees."""

_log = logging.getLogger(__name__)


class ByTurns(priority_cycle):
    """Empties the urgent queues first, and those of one priority (``mail.high``, ``events.high``) by turns."""

    def rotate(self, last_used: str) -> None:
        """Called for each message, with the queue that it came from."""
        alike = [
            place for place, name in enumerate(self.items) if name.partition(".")[2] == last_used.partition(".")[2]
        ]
        names = [self.items[place] for place in alike if self.items[place] != last_used]
        for place, name in zip(alike, [*names, last_used], strict=False):
            self.items[place] = name


class Consumer(CeleryConsumer):
    """Celery's own, but that nothing which a lost connection or somebody else's entry in a queue brings about ends it.

    kombu gives unacknowledged messages back when it closes a channel, and acknowledges others late, from the loop; for
    both it may need a connection that is gone, and what it then raises (``AttributeError``) is no error of a connection
    to Celery: the worker would leave (https://github.com/celery/kombu/issues/582). Nothing is lost with the messages:
    the relay publishes them again.
    """

    receive_failed = False
    """Whether receiving the latest valid task raised an internal error."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        # Workers need to know nothing of each other; asking costs a second before each new start.
        kwargs |= {"without_mingle": True, "without_gossip": True}
        if isinstance(kwargs["pool"], Threads):
            kwargs["initial_prefetch_count"] = _FETCHED
        super().__init__(*args, **kwargs)
        known: tuple[type[Exception], ...] = self.conninfo.connection_errors
        self.connection_errors = (*known, *_NO_MESSAGE)

    def create_task_handler(self, *args: Any, **kwargs: Any) -> Callable[[Any], None]:
        """Drop malformed messages, and requeue valid ones that this worker fails to receive.

        Celery would leave both unacknowledged, where they use up the few prefetch slots.
        """
        handle = super().create_task_handler(*args, **kwargs)
        # A timer would hold what is due in years, and each copy of it that Redis hands out again.
        longest_countdown = timedelta(seconds=self.app.conf.broker_transport_options["visibility_timeout"])

        def received(message: Any) -> None:
            try:
                _require_task(message.payload)
                _validate_headers(message)
                _require_soon(message.headers.get("eta"), longest_countdown)
            except (*_NO_MESSAGE, OverflowError, KombuError) as error:
                _log.error("task_refused", extra={"problem": f"{type(error).__name__} while Celery read it"})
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

        return received

    def _requeue_after_error(self, message: Any, error: Exception) -> None:
        self.receive_failed = True
        frames = "".join(traceback.format_tb(error.__traceback__))
        _log.error("task_receive_failed", extra={"exception": type(error).__name__, "traceback": frames})
        if not message.acknowledged:
            message.requeue()
        # Lets a healthy worker fetch the task first.
        time.sleep(_RECEIVE_PAUSE_SECONDS)

    def on_connection_error_before_connected(self, exc: Exception) -> None:
        """The broker answers and refuses, as one without memory does: Celery would ask again at once, without end."""
        super().on_connection_error_before_connected(exc)
        time.sleep(random.uniform(0.5, 1) * _REFUSED_SECONDS)  # noqa: S311 - spreading, not secrecy

    def on_connection_error_after_connected(self, exc: Exception) -> None:
        """The connection is gone: clear it away, whatever that brings."""
        # Whoever reads this note on long tasks in an outage would look for a fault there.
        warnings.filterwarnings("ignore", r"\s*In Celery 5\.1 we introduced", CPendingDeprecationWarning)
        try:
            super().on_connection_error_after_connected(exc)
        except Exception as error:  # noqa: BLE001 - a dead connection's remains may raise anything
            _log.warning("broker_connection_not_cleared", extra={"error": type(error).__name__})
            self.connection = None


def _require_task(payload: Any) -> None:
    """Raise ``TypeError`` or ``ValueError`` for what is not a task's arguments, or brings other tasks along."""
    arguments, named, embedded = payload
    if not (isinstance(arguments, list) and isinstance(named, dict) and isinstance(embedded, dict)):
        raise TypeError("no task's arguments")
    if any(embedded.values()):
        raise ValueError("tasks of ours call no others")


def _validate_headers(message: Any) -> None:
    """Raise if a field that Celery reads on receipt is malformed, so that later errors are known to be internal."""
    headers = message.headers
    texts = [headers["id"], headers["task"]]
    texts += [headers[name] for name in _OPTIONAL_TEXT_HEADERS if headers.get(name) is not None]
    if not all(isinstance(text, str) for text in texts) or not isinstance(message.delivery_info, dict):
        raise TypeError("a header has the wrong type")
    if headers.get("stamped_headers") or headers.get("stamps"):
        raise ValueError("stamps are not supported")
    for name in ("eta", "expires"):
        if headers.get(name) is not None:
            datetime.fromisoformat(headers[name]).astimezone(UTC)


def _require_soon(eta: Any, longest: timedelta) -> None:
    """Raise ``TypeError`` or ``ValueError`` for a time that is none, or further ahead than any countdown."""
    if eta is None:
        return
    at = datetime.fromisoformat(eta)
    if (at if at.tzinfo else at.replace(tzinfo=UTC)) - datetime.now(UTC) > longest:
        raise ValueError("no countdown is that long")


class _Unacknowledged(QoS):
    """kombu's, but that an entry which it can't read is taken out: else no worker would get past it."""

    def restore_by_tag(self, tag: Any, client: Any = None, leftmost: bool = False) -> None:
        """Give a message back to its queue."""
        try:
            super().restore_by_tag(tag, client, leftmost)
        except _NO_MESSAGE as error:
            _log.error("task_refused", extra={"problem": f"{type(error).__name__} while kombu gave it back"})
            self._remove_from_indices(tag).execute()


def distrust_broker(*, takes_orders: bool) -> None:
    """Have this process take from the broker only what a worker needs. Call it before the worker starts.

    Without ``takes_orders`` it answers ``celery inspect`` and Flower, and refuses what would stop or slow it down.
    """
    Channel.QoS = _Unacknowledged
    for kind in compression.encoders():
        # Nobody compresses ids, and a small message could become larger than the memory.
        compression.register(None, _refuse_compressed, kind)
    if takes_orders:
        return
    for name, about in Panel.meta.items():
        # By ``hello`` workers tell each other which tasks to leave out.
        if name == "hello" or (about.type == "control" and name not in _EVENTS):
            Panel.data[name] = _refuse_order


def _refuse_compressed(_body: Any) -> Any:
    raise ValueError("it is compressed")


def _refuse_order(_state: Any, **_: Any) -> dict[str, str]:
    return {"error": "this worker takes no orders. Set OUTBOX_MAIL_REMOTE_CONTROL=all"}


def redis_client(app: Celery, timeout_seconds: float) -> redis.Redis:
    """A client of the broker that gives up soon, for any number of threads. Raises as redis and kombu do."""
    connection = app.connection_for_write(
        connect_timeout=timeout_seconds,
        transport_options={
            **app.conf.broker_transport_options,
            "socket_timeout": timeout_seconds,
            "socket_connect_timeout": timeout_seconds,
            "max_connections": _CONNECTIONS,
        },
    )
    return redis.Redis(connection_pool=connection.channel().pool)


def load() -> None:
    """Load what Celery loads only when a worker starts."""
    for module in ("celery.apps.worker", "celery.worker.components", "celery.worker.loops", "kombu.transport.redis"):
        import_module(module)


def find_pool_problem(pool: Any, options: Mapping[str, Any]) -> str | None:
    """Explain why a worker cannot run with this pool (a class or an alias) and these options, or return None."""
    if options.get("autoscale"):
        # A task ends once its ids are queued, so the autoscaler takes a process that is still sending for an idle one.
        return "--autoscale is not supported. Set OUTBOX_MAIL_WORKER_CONCURRENCY, or start more workers"
    if pool in {"eventlet", "gevent"} or not issubclass(get_implementation(pool), (Threads, Processes, Solo)):
        return "--pool must be threads, prefork or solo"
    return None


def sizes_of(pool: Any) -> tuple[int, int]:
    """How many child processes run tasks, 0 when the worker itself does; and how many each runs at once."""
    return (pool.num_processes, 1) if isinstance(pool, Processes) else (0, pool.num_processes)


def taken_queues(app: Celery) -> list[str]:
    """The names of those that this worker takes from, as ``--queues`` says."""
    return sorted(app.amqp.queues.consume_from)


class _Pool(click.Choice[str]):
    """The pools that deliver. Celery's own type takes ``prefork`` for "as configured", which is threads."""

    name = "pool"

    def __init__(self) -> None:
        super().__init__(("threads", "prefork", "processes", "solo"))

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if value in {"eventlet", "gevent"}:
            self.fail(
                f"{value} would have to patch Python before the service is loaded, and can't. Use threads", param, ctx
            )
        return get_implementation(super().convert(value, param, ctx))


def read_options(app: Any, options: Sequence[str]) -> click.Context:
    """Those of ``celery worker``, by its own command; that of all of Celery loads Flower and a shell, some 15 MB."""
    pool = next(option for option in worker.params if option.name == "pool")
    pool.type, pool.default = _Pool(), app.conf.worker_pool
    obj = CLIContext(app=app, no_color=False, workdir=None, quiet=False)
    context: click.Context = worker.make_context(
        "celery worker", list(options), obj=obj, auto_envvar_prefix="CELERY_WORKER"
    )
    return context
