"""Limits how many message ids can wait in the broker, and groups the ids into Celery tasks."""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime, timedelta
from operator import attrgetter
from typing import Any, Final

from psycopg import Connection

from outbox_mail.constants import Priority
from outbox_mail.outbox import relay_queries
from outbox_mail.outbox.process_registry import CONSUMED_QUEUES, THREADS
from outbox_mail.outbox.relay_queries import DueRow
from outbox_mail.settings import Settings

from .batch_size import BatchSize
from .broker import Broker, ChannelConfig, DeliveryTask

RECOUNT_DELAY_FACTOR: Final = 50
"""The interval between counts of published messages, as a multiple of the time that the count query took."""
MAX_RECOUNT_DELAY_SECONDS: Final = 2.0
"""The longest wait before published rows are recounted, so that an outdated count cannot stall publishing."""
MIN_TASKS: Final = 32
"""The minimum number of tasks to split a backlog into, so that all workers get a share.

A higher number would be wasteful, because receiving a Celery task costs as much as sending two emails.
"""
THROTTLED_IDS_PER_TASK: Final = 8
"""The task size while a rate limit holds back a backlog, of which only a few messages are due at a time."""
MAX_AUTOMATIC_WINDOW: Final = 200_000
"""The upper limit of an automatically sized window. Counting more published rows would delay publishing."""
_REFILLS_PER_WINDOW: Final = 10
_FULL_COUNT_DELAY_FACTOR: Final = 200
"""The interval between counts that read the whole index, dead rows included, as a multiple of their duration."""
_COUNT_MARGIN: Final = timedelta(seconds=10)
"""The overlap between consecutive counts. It covers messages that another relay has not committed yet."""


class PublishWindow:
    """Limits the number of messages that have been published to the broker but not yet claimed by a worker.

    The limit applies per priority and is shared by all relays. It is the ``relay_window`` setting if that is set,
    and otherwise grows with the number of worker threads. A broker that reports its own capacity overrides it.
    """

    def __init__(self, config: ChannelConfig, broker: Broker, settings: Settings) -> None:
        self._config, self._broker, self._settings = config, broker, settings
        self._size, self._batch = settings.relay_window, settings.relay_batch_size
        self.batch_size = BatchSize(self._batch)
        self._relays, self._uncounted = 1, 0
        self._counted_at, self._count_delay_seconds = -math.inf, 0.0
        self._count_floor: datetime | None = None
        self._full_count_at = -math.inf
        self.outstanding: Mapping[Priority, int] = {}
        """An upper bound on the number of published, unclaimed ids per priority."""
        self.lost_before: Mapping[Priority, datetime] = {}
        """The publish times before which ids take no room. A lost id stays published while its row is locked."""

    def resize(self, workers: Iterable[Mapping[str, Any]]) -> None:
        """Size the window for the live workers, given their heartbeat details, unless ``relay_window`` is set."""
        if "relay_window" in self._settings.model_fields_set:
            return
        # Workers that take only urgent messages do not help with a backlog.
        queues = {name for priority, name in self._config.queues.items() if priority is not Priority.HIGH}
        threads = sum(
            # Workers of earlier releases do not report their threads.
            details.get(THREADS, self._settings.worker_concurrency)
            for details in workers
            if not queues.isdisjoint(details.get(CONSUMED_QUEUES, queues))
        )
        needed = 2 * max(threads * self._settings.relay_ids_per_task, self._relays * self._batch)
        self._size = max(self._settings.relay_window, min(needed, MAX_AUTOMATIC_WINDOW))

    @property
    def capacity(self) -> Mapping[Priority, int]:
        """The number of additional ids that may be published at each priority."""
        reported = self._broker.get_capacity(self._config)
        if reported is not None:
            return reported
        # A refill that takes several polls continues until the window is full.
        refill = 1 if self.batch_size.is_behind else self.batch_size.limit
        return compute_publish_capacity(
            self._size, self.outstanding, batch=self._batch, relays=self._relays, refill=refill
        )

    def record_published(self, rows: Sequence[DueRow]) -> None:
        """Add newly published messages to the estimated number of messages waiting in the broker."""
        self.outstanding = Counter(self.outstanding) + Counter(row.priority for row in rows)
        self._uncounted += len(rows)

    def recount_published(self, connection: Connection[Any]) -> None:
        """Refresh the count of published, unclaimed messages from the database if it is out of date.

        The relay counts rarely while its estimate is too low to affect the size of tasks or to fill the window. If
        several relays are running, each also counts whenever it has published a thousandth of the window.

        Most counts start near the oldest message of the previous one, to skip dead rows. They miss a retry that was
        published earlier and has become due since, so the window may briefly be too full by such messages.
        """
        started_at = time.monotonic()
        is_low = max(self.outstanding.values(), default=0) < min(MIN_TASKS, self._size / 2)
        delay_seconds = MAX_RECOUNT_DELAY_SECONDS if is_low else self._count_delay_seconds
        may_overfill = self._relays > 1 and self._uncounted >= self._size // 1000
        is_due = may_overfill or started_at >= self._counted_at + delay_seconds
        if is_due and self._broker.get_capacity(self._config) is None:
            self._count_published(connection, started_at)

    def _count_published(self, connection: Connection[Any], started_at: float) -> None:
        since = self._count_floor if started_at < self._full_count_at else None
        counted = relay_queries.count_published_since(
            connection, self._config.outbox, since, bound=self._size, lost_before=self.lost_before
        )
        self.outstanding, self._relays = counted.messages, counted.relays
        self._count_floor = counted.oldest - _COUNT_MARGIN
        self._counted_at, self._uncounted = time.monotonic(), 0
        seconds = self._counted_at - started_at
        self._count_delay_seconds = min(RECOUNT_DELAY_FACTOR * seconds, MAX_RECOUNT_DELAY_SECONDS)
        if since is None:
            self._full_count_at = self._counted_at + _FULL_COUNT_DELAY_FACTOR * seconds


def compute_publish_capacity(
    window: int, outstanding: Mapping[Priority, int], *, batch: int, relays: int, refill: int | None = None
) -> dict[Priority, int]:
    """Return how many more message ids this relay may publish at each priority.

    All relays share one limit but cannot see each other's uncommitted work, so the result leaves room for one batch
    from every other relay. A full window is refilled only when a tenth of it is free, or ``refill`` places (by
    default, a batch). Workers have enough to do until then, and one full poll costs less than many small ones.
    """
    share = max(window - (relays - 1) * batch, window // relays, 1)
    min_free = min(refill or batch, share // _REFILLS_PER_WINDOW)
    capacity = {}
    for priority in Priority:
        free = share - outstanding.get(priority, 0)
        capacity[priority] = free if free >= min_free else 0
    return capacity


def compute_ids_per_task(waiting: int, max_ids: int) -> int:
    """Return how many message ids to put in one task, given the number of waiting messages.

    The result is 1 under light load, and grows to ``max_ids`` as the backlog grows.
    """
    return max(1, min(max_ids, waiting // MIN_TASKS))


def pack_into_tasks(
    config: ChannelConfig,
    rows: Sequence[DueRow],
    max_ids: int,
    outstanding: Mapping[Priority, int],
    *,
    is_throttling: bool = False,
) -> list[DeliveryTask]:
    """Group due messages into tasks, ordered by priority and then by age. A task never mixes priorities.

    ``outstanding`` holds the number of messages already waiting in the broker at each priority. A larger backlog
    produces larger tasks, because all workers are then busy anyway. So does a backlog behind a rate limit, except
    for urgent messages.
    """
    tasks = []
    for priority in Priority:
        same = sorted((row for row in rows if row.priority is priority), key=attrgetter("age_seconds"), reverse=True)
        size = compute_ids_per_task(len(same) + outstanding.get(priority, 0), max_ids)
        if is_throttling and priority is not Priority.HIGH:
            size = max(size, min(max_ids, THROTTLED_IDS_PER_TASK))
        for start in range(0, len(same), size):
            chunk = same[start : start + size]
            trace_context = chunk[0].trace_context if len(chunk) == 1 else None
            tasks.append(DeliveryTask(config, priority, tuple(row.id for row in chunk), trace_context))
    return tasks
