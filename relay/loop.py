"""The relay's loop: due rows → broker."""

from __future__ import annotations

import logging
import random
import time
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

import psycopg
from psycopg import Connection

from outbox_mail.names import SHARES_BROKER, WAITS_FOR_BROKER
from outbox_mail.outbox import due, processes, relay_state
from outbox_mail.outbox.signals import BrokerLost, DatabaseUnavailable, Published, PublishFailed, Signals
from outbox_mail.settings import Settings
from relay.broker import Broker, BrokerError, Feed, SharedBrokerError, redacted
from relay.database import relay_sessions
from relay.housekeeping import Housekeeping
from relay.repair import repair
from relay.rest import Rest
from relay.window import Window, pack

BROKER_SECONDS: Final = 1.0
PROGRESS_SECONDS: Final = 3.0
LOST_SECONDS: Final = 10.0
BACKOFF_SECONDS: Final = 0.2

_OWN_REDIS: Final = "another installation uses this Redis database. Give each its own: OUTBOX_MAIL_BROKER_URL"

_log = logging.getLogger(__name__)

Job = Callable[[Connection[Any]], float]
"""Does what is due, and returns in how many seconds it is to be done again; 0: at once."""


class _Served(NamedTuple):
    feed: Feed
    window: Window
    housekeeping: Housekeeping


class Relay:
    """One relay, for one thread. Session and broker connection are made anew by themselves after an error.

    It works in rounds: it does the jobs whose time has come, publishing first, and rests until the next one's time or
    until new mail.
    """

    def __init__(self, settings: Settings, feeds: Sequence[Feed], broker: Broker, signals: Signals) -> None:
        self._settings, self._broker, self._signals = settings, broker, signals
        self._sessions = relay_sessions(settings)
        self._served = [
            _Served(feed, Window(feed, broker, settings), Housekeeping(feed, settings, signals, self._look_now))
            for feed in feeds
        ]
        self._broker_jobs: Sequence[Job] = (self._check_broker, self._publish, self._free_lost)
        housekeeping = (job for served in self._served for job in served.housekeeping.jobs)
        self._table_jobs: Sequence[Job] = (self._report_progress, *housekeeping)
        self._due_at: dict[Job, float] = dict.fromkeys((*self._broker_jobs, *self._table_jobs), 0.0)
        self._rest = Rest(listens=settings.relay_listen and not settings.transaction_pooler)
        self._idle_looks = self._failures = 0
        """How many in a row."""
        self._broker_at = 0.0
        self._connection: Connection[Any] | None = None
        self._name: str | None = None
        self._workers_provider: str | None = None
        self._doing = "starting"
        self._published = self._lost = 0
        self._shares_broker = False

    def stop(self) -> None:
        """Finish the round under way and leave. May be called from a signal handler or another thread."""
        self._rest.stopping = True

    def wait(self, seconds: float) -> bool:
        """Sleep for ``seconds``, or until ``stop`` is called. Return whether it was."""
        self._rest.wait(seconds)
        return self._rest.stopping

    def run(self) -> None:
        """Publish until told to stop. Neither a broker nor a database that is down ends it."""
        try:
            while not self._rest.stopping:
                try:
                    connection = self._session()
                    try:
                        self._round(connection)
                    except BrokerError as error:
                        self._broker_down(error)
                    self._rest_until_due(connection)
                except psycopg.Error as error:
                    self._database_down(error)
        finally:
            self._leave()

    def run_once(self) -> int:
        """Publish what is due as far as the window allows, and leave; returns how many ids went out.

        Raises ``BrokerError`` or ``psycopg.Error`` when broker or database is down.
        """
        try:
            while not self._due_at[self._publish] and not self._rest.stopping:
                self._round(self._session())
        finally:
            self._leave()
        return self._published

    def _round(self, connection: Connection[Any]) -> None:
        try:
            published = self._do(self._broker_jobs, connection)
        finally:
            self._do(self._table_jobs, connection)
        if published:
            if self._failures:
                _log.info("relay_recovered", extra={"failures": self._failures})
            self._failures = 0

    def _do(self, jobs: Sequence[Job], connection: Connection[Any]) -> bool:
        """Do those whose time has come; returns whether there was one."""
        done = False
        for job in jobs:
            if self._due_at[job] <= time.monotonic():
                with self._sessions.limits(connection):
                    seconds = job(connection)
                self._due_at[job] = time.monotonic() + seconds if seconds else 0.0
                done = True
        return done

    def _rest_until_due(self, connection: Connection[Any]) -> None:
        seconds = min(self._due_at.values()) - time.monotonic()
        if seconds > 0 and self._rest.until_new_mail(connection, seconds):
            self._look_now()

    def _publish(self, connection: Connection[Any]) -> float:
        """Publish what is due of each feed. While nothing is, the relay looks less and less often by itself."""
        before = self._published
        more = [self._publish_feed(connection, served) for served in self._served]
        if self._published > before:
            self._idle_looks = 0
            self._doing = "publishing"
        else:
            self._idle_looks += 1
            is_full = any(0 in served.window.room.values() for served in self._served)
            self._doing = "waiting for workers" if is_full else "idle"
        if any(more):
            return 0.0
        return wait_seconds(self._idle_looks, self._settings.relay_busy_poll_seconds, self._settings.relay_poll_seconds)

    def _publish_feed(self, connection: Connection[Any], served: _Served) -> bool:
        """Take due rows, mark them, publish their ids, commit. Whatever fails before the commit publishes them again.

        Returns whether there is more to publish.
        """
        feed, window, housekeeping = served
        more = feed.fill is not None and feed.fill(connection)
        started = time.monotonic()
        # A broker that takes ids but is too slow to say so gets the same ones again: few, while that lasts.
        limit = max(1, self._settings.relay_batch_size >> min(2 * self._failures, 30))
        published = 0
        provider = self._workers_provider if feed.workers_know_provider else feed.provider
        with connection.transaction():
            taken = due.take(connection, feed.outbox, window.room, limit=limit, provider=provider)
            if taken.at:
                tasks = pack(feed, taken.rows, self._settings.relay_ids_per_task, window.out)
                published = self._broker.publish(tasks, taken.at)
        if published:
            self._report(feed, published, time.monotonic() - started, taken)
        window.published(taken.rows)
        if taken.expired:
            housekeeping.expire(connection)
        window.count(connection)
        return more or taken.total >= limit

    def _report(self, feed: Feed, count: int, seconds: float, taken: due.Taken) -> None:
        republished = min(self._lost, count)
        self._lost -= republished
        self._published += count
        age = max(row.age_seconds for row in taken.rows)
        self._signals.emit(Published(count, seconds, age, republished, channel=feed.outbox.name))

    def _check_broker(self, connection: Connection[Any]) -> float:
        try:
            freed = repair(connection, (served.feed.outbox for served in self._served), self._broker)
        except SharedBrokerError:
            if not self._shares_broker:
                _log.error("broker_shared", extra={"advice": _OWN_REDIS})
            self._shares_broker = True
            return BROKER_SECONDS
        self._shares_broker = False
        if freed is not None:
            self._signals.emit(BrokerLost(freed))
            self._look_now()
        return BROKER_SECONDS

    def _free_lost(self, connection: Connection[Any]) -> float:
        freed = sum(each.housekeeping.free_lost(connection, self._broker) for each in self._served)
        if freed:
            self._lost += freed
            self._look_now()
        return min(LOST_SECONDS, max(0.2, self._settings.republish_seconds / 5))

    def _report_progress(self, connection: Connection[Any]) -> float:
        details = {key: value for served in self._served for key, value in served.feed.details.items()}
        self._name = processes.report_progress(
            connection,
            "relay",
            self._doing,
            details | {"published": self._published} | ({SHARES_BROKER: True} if self._shares_broker else {}),
            started=self._name is None,
        )
        if any(served.feed.workers_know_provider for served in self._served):
            names = processes.providers(connection)
            self._workers_provider = names[0] if len(names) == 1 else None
        return min(PROGRESS_SECONDS, self._settings.health_stale_seconds / 3)

    def _look_now(self) -> None:
        # But not before a broker that is down is tried again.
        self._due_at[self._publish] = self._broker_at

    def _broker_down(self, error: BrokerError) -> None:
        seconds = self._backoff_seconds()
        self._broker_at = time.monotonic() + seconds
        self._due_at |= dict.fromkeys(self._broker_jobs, self._broker_at)
        self._doing = WAITS_FOR_BROKER
        self._signals.emit(PublishFailed(str(error), seconds))

    def _database_down(self, error: psycopg.Error) -> None:
        seconds = self._backoff_seconds()
        if self._connection is not None:
            self._connection.close()
        self._signals.emit(DatabaseUnavailable("relay", redacted(error), seconds))
        self._rest.wait(seconds)

    def _backoff_seconds(self) -> float:
        self._failures += 1
        return wait_seconds(self._failures - 1, BACKOFF_SECONDS, self._settings.relay_backoff_max_seconds)

    def _session(self) -> Connection[Any]:
        if self._connection is None or self._connection.closed:
            self._connection = self._sessions.open()
            self._rest.opened(self._connection)
            with self._sessions.limits(self._connection):
                # Before the windows are counted, which are shared among the relays that are known.
                self._report_progress(self._connection)
                for served in self._served:
                    served.window.count(self._connection)
        return self._connection

    def _leave(self) -> None:
        if self._connection is not None and not self._connection.closed:
            try:
                processes.forget(self._connection, processes.process_name("relay"))
                # Else producers would notify nobody.
                relay_state.set_asleep(self._connection, asleep=False)
            except psycopg.Error as error:
                _log.warning("relay_left_without_a_word", extra={"reason": redacted(error)})
            self._connection.close()
        self._broker.close()


def wait_seconds(earlier: int, first_seconds: float, longest_seconds: float) -> float:
    """A wait after so many ``earlier`` ones in a row, each twice as long as the one before it.

    It is at random between half and all of that, so that relays spread.
    """
    seconds: float = min(longest_seconds, first_seconds * 2 ** min(earlier, 30))
    return seconds * random.uniform(0.5, 1)  # noqa: S311 - spreading, not secrecy
