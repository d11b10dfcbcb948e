"""What the relay's loop and a broker say to each other. Needs neither Celery nor Redis."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any, Final, Protocol

from psycopg import Connection

from outbox_mail.constants import Priority
from outbox_mail.errors import RUN_MIGRATE, OutboxMailError, is_not_migrated
from outbox_mail.outbox.records import Outbox

EMPTY: Final = datetime.max.replace(tzinfo=UTC)
_CREDENTIALS: Final = re.compile(r"://[^/@\s]*@")


class BrokerError(OutboxMailError):
    """The broker could not be reached, refused, or did not answer in time. The text holds no secret.

    It means "uncertain": what was published may have arrived or not, so the rows are published again.
    """


class SharedBrokerError(Exception):
    """Another installation has replaced the mark that this relay had just left: both use one Redis database."""


@dataclass(frozen=True, slots=True)
class Feed:
    """An outbox that the relay serves, and where the ids of its messages go."""

    outbox: Outbox
    task: str
    """The Celery task that takes the ids."""
    queues: Mapping[Priority, str]
    provider: str | None = None
    """The provider that all its messages go by: the relay parks them while it is held. None: there are several."""
    workers_know_provider: bool = False
    """The relay was not told ``provider``, and takes the one that the workers report."""
    fill: Callable[[Connection[Any]], bool] | None = None
    """Makes the rows before each look at them, a bounded number. True: there are more to make."""
    details: Mapping[str, Any] = field(default_factory=dict)
    """Added to the relay's heartbeat."""
    is_needed: Callable[[Connection[Any]], bool] | None = None
    """If given, the relay polls this and does nothing else for the feed until it returns True."""


@dataclass(frozen=True, slots=True)
class Task:
    """Ids that travel together: of one priority, in the order in which they became due."""

    feed: Feed
    priority: Priority
    ids: tuple[str, ...]
    trace_context: Mapping[str, Any] | None
    """The producer's, when the task has one id; a worker finds those of several on their rows."""


class Broker(Protocol):
    """Carries ids from the relay to whoever sends. One thread calls it, and any call may raise ``BrokerError``.

    A subclass that hands ids to threads of its own process needs ``publish`` and ``room``. The rest of what it inherits
    is right for it: nothing can be lost before the process ends.
    """

    def publish(self, tasks: Sequence[Task], published_at: datetime) -> int:
        """Take all tasks; returns how many ids they have. The relay commits afterwards that these are out."""

    def room(self, feed: Feed) -> Mapping[Priority, int] | None:  # noqa: ARG002 - for subclasses
        """How many more ids of each priority it takes now.

        None: any number. The relay then counts in the table what is out, and keeps to ``relay_window``.
        """
        return None

    def is_whole(self, mark: str | None) -> bool:  # noqa: ARG002 - for subclasses
        """Whether the broker still holds what was published since ``mark`` was left in it; None: none ever was."""
        return True

    def leave_mark(self) -> str:
        """Leave a new mark, which is gone when the contents are lost. May raise ``SharedBrokerError``."""
        return ""

    def fronts(self, feed: Feed) -> Mapping[Priority, datetime]:
        """Whatever was published before this time is not in its queue any more. An empty queue has ``EMPTY``."""
        return dict.fromkeys(feed.queues, EMPTY)

    def close(self) -> None:
        """Let connections go; the next call makes new ones."""


def redacted(error: BaseException) -> str:
    """The error's kind and first line, without user and password of a URL in it, and what to do where that is known."""
    first = next(iter(str(error).splitlines()), "")
    shown = _CREDENTIALS.sub("://***@", first)[:200]
    advice = f". {RUN_MIGRATE}" if is_not_migrated(error) else ""
    return f"{type(error).__name__}: {shown}{advice}"
