"""The interface between the relay and a broker. It imports neither Celery nor Redis."""

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any, Final, Protocol

from psycopg import Connection

from outbox_mail.constants import Priority
from outbox_mail.errors import OutboxMailError, find_migration_advice
from outbox_mail.outbox.records import Outbox
from outbox_mail.runtime.sync_tasks import SYNCS

EMPTY: Final = datetime.max.replace(tzinfo=UTC)
_CREDENTIALS: Final = re.compile(r"://[^/@\s]*@")


class BrokerError(OutboxMailError):
    """Raised when the broker is unreachable, rejects a command or times out. The error text contains no secrets."""


class SharedBrokerError(Exception):
    """Raised when the relay detects that another outbox-mail installation is using the same Redis database."""


@dataclass(frozen=True, slots=True)
class ChannelConfig:
    """The relay's configuration for one channel, including the outbox to poll and the Celery task and queues to use."""

    outbox: Outbox
    task: str
    """The name of the Celery task that receives the ids."""
    queues: Mapping[Priority, str]
    provider: str | None = None
    """The name of the channel's only provider, or None if there are several providers.

    While this provider is paused or unavailable, the relay sets messages aside instead of publishing them.
    """
    workers_know_provider: bool = False
    """Whether to read the provider's name from worker heartbeats instead of the ``provider`` field."""
    fill: Callable[[Connection[Any]], bool] | None = None
    """An optional function that inserts a batch of outbox rows before each poll, and returns True if it has more."""
    details: Mapping[str, Any] = field(default_factory=dict)
    """Extra details to include in the relay's heartbeat."""
    is_needed: Callable[[Connection[Any]], bool] | None = None
    """An optional function that reports whether the channel is in use. Polling starts once it returns True."""
    register: Callable[[Connection[Any]], None] | None = None
    """An optional function that stores the channel's configuration before the relay's first heartbeat."""
    fill_state_sql: str | None = None
    """An optional SQL expression that the survey evaluates while the polls are skipped."""
    needs_fill: Callable[[Any], bool] | None = None
    """Given that value, reports whether ``fill`` has work. Without it, a channel with ``fill`` never skips a poll."""
    surveys_syncs: bool = False
    """Whether the channel's survey also checks for the due changes of Syncs."""


@dataclass(frozen=True, slots=True)
class DeliveryTask:
    """A batch of message ids with the same priority, in the order in which they should be sent."""

    config: ChannelConfig
    priority: Priority
    ids: tuple[str, ...]
    trace_context: Mapping[str, Any] | None
    """The producer's trace context if the task has a single message. Otherwise workers read it from the database."""


class Broker(Protocol):
    """The interface that carries message ids from the relay to workers.

    A broker is used by a single thread, and any method may raise ``BrokerError``. An in-process broker only needs to
    implement ``publish()`` and ``get_capacity()``. The default implementations of the other methods assume that the
    broker never loses data.
    """

    stores_marker: bool = False
    """Whether the broker outlives the relay, and so may lose data or serve another database."""

    def publish(self, tasks: Sequence[DeliveryTask], published_at: datetime) -> int:
        """Publish the tasks and return the total number of message ids that they contain.

        If this raises ``BrokerError``, the tasks may or may not have arrived, so the relay publishes them again.
        """

    def get_capacity(self, config: ChannelConfig) -> Mapping[Priority, int] | None:  # noqa: ARG002 - for subclasses
        """Return how many more message ids the broker can accept at each priority, or None if it has no limit.

        For a broker without a limit, the relay keeps the result of ``count_queued_ids()`` small instead.
        """
        return None

    def count_queued_ids(self, config: ChannelConfig, bound: int) -> Mapping[Priority, int]:  # noqa: ARG002 - as above
        """Return the number of message ids in each queue. A count may stop once it has reached ``bound``."""
        return {}

    def is_intact(self, mark: str | None) -> bool:  # noqa: ARG002 - for subclasses
        """Return whether the broker still contains the given marker, which shows that it has lost no data.

        Pass the value that ``write_marker()`` returned, or None if no marker has been written yet.
        """
        return True

    def write_marker(self, database_id: str = "") -> str:  # noqa: ARG002 - for subclasses
        """Store a marker value in the broker that names the database and reveals data loss, and return the marker.

        Raises ``SharedBrokerError`` if another installation is using the same broker.
        """
        return ""

    def get_oldest_publish_times(self, config: ChannelConfig) -> Mapping[Priority, datetime]:
        """Return the publish time of the oldest task in each queue, or ``EMPTY`` for an empty queue."""
        return dict.fromkeys(config.queues, EMPTY)

    def list_syncs(self, workers: Iterable[Mapping[str, Any]]) -> set[str]:
        """Return the destinations for which ``request_sync_task()`` reaches a Sync, given the workers' heartbeats."""
        return {name for details in workers for name in details.get(SYNCS, ())}

    def request_sync_task(self, task: str, destination: str) -> None:  # noqa: ARG002 - for subclasses
        """Pass one of the ``SYNC_TASKS`` to a worker, unless the same request is still waiting for one."""
        return

    def close(self) -> None:
        """Close all connections to the broker. They are reopened when the broker is next used."""
        return


def format_redacted_error(error: BaseException) -> str:
    """Return the error's class name and the first line of its message, with URL credentials masked.

    If the error was caused by a missing migration or privilege, add the remedy.
    """
    first = next(iter(str(error).splitlines()), "")
    shown = _CREDENTIALS.sub("://***@", first)[:200]
    advice = f". {remedy}" if (remedy := find_migration_advice(error)) else ""
    return f"{type(error).__name__}: {shown}{advice}"
