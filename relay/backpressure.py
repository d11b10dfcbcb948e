"""How much may go out, and in what pieces."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from operator import attrgetter
from typing import Any, Final

from psycopg import Connection

from outbox_mail.constants import Priority
from outbox_mail.outbox import relay_queries
from outbox_mail.outbox.relay_queries import DueRow
from outbox_mail.settings import Settings

from .broker import Broker, Feed, Task

COUNTING: Final = 50
"""A count is followed by this many times its own duration of not counting: it reads every row that is out."""
UNCOUNTED_SECONDS: Final = 2.0
"""But by no more than this: until the next count a full window stays full, and one may take long because the database
hung."""
SPREAD: Final = 32
"""What waits is packed into at least so many tasks, so that all workers get a share of it. For Celery, receiving a task
costs as much as sending two mails."""


class Window:
    """How many ids of each priority may go out: all relays together have no more than ``relay_window`` out.

    What is out is counted in the table now and then. In between it is reckoned, which errs on the safe side: that
    workers took some is seen by the next count. A broker that says itself how many ids it takes is believed.
    """

    def __init__(self, feed: Feed, broker: Broker, settings: Settings) -> None:
        self._feed, self._broker = feed, broker
        self._size, self._batch = settings.relay_window, settings.relay_batch_size
        self._relays = 1
        self._count_at = 0.0
        self.out: Mapping[Priority, int] = {}
        """How many ids of each priority are out, at most."""

    @property
    def room(self) -> Mapping[Priority, int]:
        """How many more ids of each priority may go out."""
        theirs = self._broker.room(self._feed)
        return rooms(self._size, self.out, batch=self._batch, relays=self._relays) if theirs is None else theirs

    def published(self, rows: Iterable[DueRow]) -> None:
        """These went out."""
        self.out = Counter(self.out) + Counter(row.priority for row in rows)

    def count(self, connection: Connection[Any]) -> None:
        """Count what is out, if it is time.

        Beside other relays it is time after each round: nobody sees what they publish meanwhile.
        """
        started = time.monotonic()
        if self._broker.room(self._feed) is None and (self._relays > 1 or started >= self._count_at):
            self.out, self._relays = relay_queries.count_out(connection, self._feed.outbox, bound=self._size)
            ended = time.monotonic()
            self._count_at = ended + min(COUNTING * (ended - started), UNCOUNTED_SECONDS)


def rooms(window: int, out: Mapping[Priority, int], *, batch: int, relays: int) -> dict[Priority, int]:
    """How many ids of each priority may still go out, so that all relays together stay within ``window``.

    What other relays are just publishing can't be seen, at most ``batch`` each: their places are kept free.
    """
    own = max(window - (relays - 1) * batch, window // relays, 1)
    return {priority: max(0, own - out.get(priority, 0)) for priority in Priority}


def ids_per_task(waiting: int, most: int) -> int:
    """How many ids share a task when so many of a priority wait for workers: one when few, ``most`` in a backlog."""
    return max(1, min(most, waiting // SPREAD))


def pack(feed: Feed, rows: Sequence[DueRow], most: int, out: Mapping[Priority, int]) -> list[Task]:
    """Pack rows into tasks: the urgent first, the oldest first, never two priorities in one.

    ``out``: how many of each priority are with the workers already. While these have plenty to do, nobody stands idle
    because others share a task.
    """
    tasks = []
    for priority in Priority:
        same = sorted((row for row in rows if row.priority is priority), key=attrgetter("age_seconds"), reverse=True)
        size = ids_per_task(len(same) + out.get(priority, 0), most)
        for start in range(0, len(same), size):
            chunk = same[start : start + size]
            trace_context = chunk[0].trace_context if len(chunk) == 1 else None
            tasks.append(Task(feed, priority, tuple(row.id for row in chunk), trace_context))
    return tasks
