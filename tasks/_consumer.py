"""The dedicated worker's Celery consumer, and its validation of the tasks that it receives.

The consumer replaces the thread pool's ``executor`` attribute, and overrides the undocumented Celery APIs below. A test
checks that each of them exists in the installed version.

Surviving broker outages:

- ``celery.worker.consumer:Consumer.create_task_handler``
- ``celery.worker.consumer:Consumer.ensure_connected``
- ``celery.worker.consumer:Consumer.on_connection_error_before_connected``
- ``celery.worker.consumer:Consumer.on_connection_error_after_connected``

Ending idle task threads:

- ``celery.worker.consumer:Consumer.register_with_event_loop``
"""

import logging
import random
import time
import warnings
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any, Final

from celery.concurrency.thread import TaskPool as Threads
from celery.exceptions import CPendingDeprecationWarning
from celery.worker import state
from celery.worker.consumer import Consumer as CeleryConsumer
from kombu.exceptions import KombuError

from outbox_mail.outbox.deliver.pre_send_errors import describe_exception

from ._redis_qos import MALFORMED_MESSAGE_ERRORS

_CONNECT_INTERVALS_SECONDS: Final = {"interval_start": 1.0, "interval_step": 0.1, "interval_max": 15.0}
_RECONNECT_DELAY_SECONDS: Final = 2.0
_RECEIVE_PAUSE_SECONDS: Final = 1.0
_HEARTBEAT_EVENT_SECONDS: Final = 10.0
"""The interval between the events that show a worker as online in Flower. Each is a Redis command."""
_PREFETCH_COUNT: Final = 2
"""The number of tasks that a worker prefetches. A new message waits behind them, and no other worker can take them."""
_MAX_RUNNING_TASKS: Final = 20_000
"""The limit on running tasks, which only wait for their outcomes. The worker's queues fill up long before."""
_IDLE_CHECK_SECONDS: Final = 60.0
"""The interval at which an idle worker ends its task threads."""
_OPTIONAL_TEXT_HEADERS: Final = ("shadow", "root_id", "parent_id", "group", "argsrepr", "kwargsrepr", "eta", "expires")

# Operators may filter by this released logger name.
_log = logging.getLogger(f"{__package__}.celery_compat")


def end_idle_task_threads(pool: Threads) -> None:
    """Replace the pool's executor if no task is running, because it would keep the threads of a burst forever.

    Call this from the event loop, which is the only thread that submits tasks.
    """
    # At shutdown, Celery waits only for the tasks of the current executor.
    if not state.reserved_requests:
        previous, pool.executor = pool.executor, ThreadPoolExecutor(_MAX_RUNNING_TASKS, "task")
        previous.shutdown(wait=False)


class Consumer(CeleryConsumer):
    """A Celery consumer that survives lost connections and malformed queue entries.

    After a connection is lost, kombu can raise ``AttributeError`` while it restores or acknowledges tasks. Celery
    does not treat that as a connection error, so the worker would exit (https://github.com/celery/kombu/issues/582).
    This consumer reconnects instead. Losing the affected tasks is safe, because the relay republishes them.
    """

    receive_failed = False
    """Whether receiving the latest valid task raised an internal error."""
    _idle_timer: Any = None

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        # Workers are independent, and discovering the others would add a second to every start.
        kwargs |= {"without_mingle": True, "without_gossip": True}
        kwargs["heartbeat_interval"] = kwargs.get("heartbeat_interval") or _HEARTBEAT_EVENT_SECONDS
        if isinstance(kwargs["pool"], Threads):
            kwargs["initial_prefetch_count"] = _PREFETCH_COUNT
            kwargs["pool"].executor = ThreadPoolExecutor(_MAX_RUNNING_TASKS, "task")
        super().__init__(*args, **kwargs)
        known: tuple[type[Exception], ...] = self.conninfo.connection_errors
        self.connection_errors = (*known, *MALFORMED_MESSAGE_ERRORS)

    def register_with_event_loop(self, hub: Any) -> None:
        """Schedule the end of idle task threads."""
        super().register_with_event_loop(hub)
        if isinstance(self.pool, Threads):
            # This method runs again after each reconnection to the broker.
            if self._idle_timer:
                self._idle_timer.cancel()
            self._idle_timer = hub.call_repeatedly(_IDLE_CHECK_SECONDS, end_idle_task_threads, self.pool)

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
            except (*MALFORMED_MESSAGE_ERRORS, OverflowError, KombuError) as error:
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

    def ensure_connected(self, conn: Any) -> Any:
        """Connect to the broker, retrying at an interval that grows slowly.

        kombu's default interval grows by 2 s per attempt, which delays urgent email after a short outage. A constant
        interval would flood the log during a long one.
        """
        conn.ensure_connection = partial(conn.ensure_connection, **_CONNECT_INTERVALS_SECONDS)
        return super().ensure_connected(conn)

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
    if at.tzinfo is None:
        at = at.replace(tzinfo=UTC)
    if at - datetime.now(UTC) > max_delay:
        raise ValueError(
            f"the task's ETA is more than {max_delay.total_seconds():g} s in the future. Use a shorter countdown"
        )
