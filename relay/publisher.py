"""The broker that is Celery on Redis.

The relay's only module that knows either. Of their undocumented parts it uses the channel's ``pool``, for questions of
its own on kombu's connections, and ``app.amqp.as_task_v2``, which makes a task's message.
"""

from __future__ import annotations

import json
import re
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from typing import Any, Final
from uuid import uuid4

import redis
from celery import Celery
from kombu.exceptions import KombuError

from outbox_mail.constants import BROKER_MARK_KEY, Priority
from outbox_mail.errors import ConfigurationError

from .broker import EMPTY, Broker, BrokerError, Feed, SharedBrokerError, Task, redacted

_LOOKED_AT: Final = 50
"""How many of the oldest messages of a queue are looked at for the time of the oldest."""
_SHARED_SECONDS: Final = 300.0
_UNKNOWN: Final = datetime.fromtimestamp(0, UTC)
_CLOCKS_DIFFER_SECONDS: Final = 86_400
"""By no more than this: a message from later than that is not the relay's."""
_RUN: Final = re.compile(r"[\w.-]{1,64}", re.ASCII)
# https://www.w3.org/TR/trace-context/ ; baggage stays behind: it may hold anything.
_TRACE_HEADERS: Final = ("traceparent", "tracestate")
_MAX_TRACE_CHARS: Final = 512


class Publisher(Broker):
    """A connection to the broker, made when first needed and made anew after an error. For one thread."""

    def __init__(self, app: Celery, *, timeout_seconds: float) -> None:
        if app.conf.broker_transport_options.get("global_keyprefix"):
            raise ConfigurationError(
                "celeryconfig: broker_transport_options: global_keyprefix is not supported. "
                "Give each installation a Redis database of its own."
            )
        self._app = app
        self._timeout = timeout_seconds
        self._connection: Any = None
        self._producer: Any = None
        self._mark, self._marked_at = "", -_SHARED_SECONDS

    def publish(self, tasks: Sequence[Task], published_at: datetime) -> int:
        """Publish all tasks in one pipeline.

        The time travels as AMQP's ``timestamp``: so the relay can tell how long the oldest message has waited.
        """
        with self._errors():
            producer = self._opened()
            # Never filled, so that kombu does not flush in the middle.
            with producer.batch(max_size=len(tasks) + 1):
                for task in tasks:
                    arguments = (list(task.ids),)
                    headers, properties, body, _ = self._app.amqp.as_task_v2(
                        str(uuid4()),
                        task.feed.task,
                        args=arguments,
                        # What Celery would make of it by a slow way that guards against objects of unknown size.
                        argsrepr=repr(arguments),
                        ignore_result=True,
                    )
                    producer.publish(
                        body,
                        exchange="",
                        routing_key=task.feed.queues[task.priority],
                        serializer="json",
                        headers=headers | trace_headers(task.trace_context),
                        timestamp=int(published_at.timestamp()),
                        **properties,
                    )
        return sum(len(task.ids) for task in tasks)

    def is_whole(self, mark: str | None) -> bool:
        """Whether the mark is there, and the server has not been restarted or replaced since."""
        with self._errors():
            client = self._client()
            return mark is not None and _mark(client) == mark.encode() and mark.endswith(_run(client))

    def leave_mark(self) -> str:
        """Leave a random mark that names the run of the server.

        Raises ``SharedBrokerError`` where another one stands in the place of one that was left lately. Two relays that
        go on replacing each other's would publish all that is out each time.
        """
        with self._errors():
            client = self._client()
            run = _run(client)
            found = _mark(client)
            # Its own is there when the transaction broke off in which it was left.
            replaced = found not in {None, self._mark.encode()} and found.endswith(run.encode())
            if replaced and time.monotonic() - self._marked_at < _SHARED_SECONDS:
                raise SharedBrokerError
            self._mark, self._marked_at = f"{uuid4().hex}{run}", time.monotonic()
            client.set(BROKER_MARK_KEY, self._mark)
            return self._mark

    def fronts(self, feed: Feed) -> dict[Priority, datetime]:
        """Look at the oldest messages of each queue."""
        with self._errors():
            client = self._client()
            return {priority: _front(client.lrange(queue, -_LOOKED_AT, -1)) for priority, queue in feed.queues.items()}

    def close(self) -> None:
        """Let the connection go; the next call makes a new one."""
        connection, self._connection, self._producer = self._connection, None, None
        if connection is not None:
            with suppress(redis.RedisError, KombuError, OSError):
                connection.release()

    def _opened(self) -> Any:
        if self._producer is None:
            # Both default to None in kombu: a broker that is gone would be waited for without end. Retrying inside
            # the client would publish twice, and would switch pipelining off without a word.
            self._connection = self._app.connection_for_write(
                connect_timeout=self._timeout,
                transport_options={
                    "socket_timeout": self._timeout,
                    "socket_connect_timeout": self._timeout,
                    "socket_keepalive": True,
                    "retry_on_timeout": False,
                    "retry_on_error": None,
                },
            )
            # Else it would be tried again after 2 s, and the relay would do nothing meanwhile.
            self._connection.ensure_connection(max_retries=1, interval_start=0, interval_step=0)
            producer = self._connection.Producer()
            if not producer.supports_batch_publish:
                raise ConfigurationError(
                    "celeryconfig: this broker can't publish in one pipeline. Use a redis:// broker_url, "
                    "without retry options in broker_transport_options."
                )
            self._producer = producer
        return self._producer

    def _client(self) -> redis.Redis:
        return redis.Redis(connection_pool=self._opened().channel.pool)

    @contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            yield
        except (redis.RedisError, KombuError, OSError) as error:
            self.close()
            raise BrokerError(redacted(error)) from None


def trace_headers(trace_context: Mapping[str, Any] | None) -> dict[str, str]:
    """What of a producer's trace context may travel; anything else that a row may hold there is dropped."""
    return {
        name: value
        for name in _TRACE_HEADERS
        if isinstance(value := (trace_context or {}).get(name), str)
        and len(value) <= _MAX_TRACE_CHARS
        and value.isascii()
        and value.isprintable()
    }


def _mark(client: redis.Redis) -> Any:
    """What stands in the mark's place. None: nothing, or something that is no text and that a new mark will replace."""
    try:
        return client.get(BROKER_MARK_KEY)
    except redis.ResponseError as error:
        if str(error).startswith("WRONGTYPE"):
            return None
        raise


def _run(client: redis.Redis) -> str:
    """Which run of the server this is, as a mark ends. Empty where an ACL forbids INFO: only a lost mark is noticed."""
    try:
        run = str(client.info("server").get("run_id", ""))
    except redis.ResponseError:
        return ""
    return f"@{run if _RUN.fullmatch(run) else ''}"


def _front(messages: Sequence[Any]) -> datetime:
    """When the oldest was published. Where none of them tells, any may be as old as can be."""
    return min(filter(None, map(_published_at, messages)), default=_UNKNOWN) if messages else EMPTY


def _published_at(message: Any) -> datetime | None:
    """When a message was published; None for those of others, and for anything that is not a message."""
    try:
        seconds = json.loads(message)["properties"]["timestamp"]
        is_ours = 0 < seconds < time.time() + _CLOCKS_DIFFER_SECONDS
        return datetime.fromtimestamp(seconds, UTC) if is_ours else None
    except (ValueError, TypeError, KeyError, IndexError, OverflowError, OSError, RecursionError):
        return None
