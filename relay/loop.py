"""The relay's loop: due rows → broker."""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

import psycopg
from psycopg import Connection

from outbox_mail.constants import SHARES_BROKER, WAITS_FOR_BROKER
from outbox_mail.outbox import process_registry, relay_queries, relay_state
from outbox_mail.outbox.records import Outbox
from outbox_mail.outbox.signals import BrokerLost, DatabaseUnavailable, Published, PublishFailed, Signals
from outbox_mail.settings import Settings

from .backoff import BACKOFF_SECONDS, ChannelBackoff, wait_seconds
from .backpressure import Window, pack
from .broker import Broker, BrokerError, Feed, SharedBrokerError, redacted
from .database import relay_sessions
from .housekeeping import Housekeeping
from .recovery import repair, unpublish_all
from .wakeup import Rest

BROKER_SECONDS: Final = 1.0
PROGRESS_SECONDS: Final = 3.0
DORMANT_SECONDS: Final = 3.0
LOST_SECONDS: Final = 10.0

_OWN_REDIS: Final = "another installation uses this Redis database. Give each its own: OUTBOX_MAIL_BROKER_URL"

_log = logging.getLogger(__name__)

Job = Callable[[Connection[Any]], float]
"""Does what is due, and returns in how many seconds it is to be done again; 0: at once."""


@dataclass(slots=True)
class _Channel:
    feed: Feed
    window: Window
    housekeeping: Housekeeping
    backoff: ChannelBackoff
    is_active: bool
    is_counted: bool = False
    """Whether the window has been counted on the current connection."""
    is_publishing: bool = False


class Relay:
    """One relay, for one thread. Session and broker connection are made anew by themselves after an error.

    It works in rounds: it does the jobs whose time has come, publishing first, and rests until the next one's time or
    until new mail.
    """

    def __init__(self, settings: Settings, feeds: Sequence[Feed], broker: Broker, signals: Signals) -> None:
        self._settings, self._broker, self._signals = settings, broker, signals
        self._sessions = relay_sessions(settings)
        self._channels = [
            _Channel(
                feed,
                Window(feed, broker, settings),
                Housekeeping(feed, settings, signals, self._look_now),
                ChannelBackoff(settings.relay_backoff_max_seconds),
                is_active=feed.is_needed is None,
            )
            for feed in feeds
        ]
        self._publish_jobs: dict[Job, _Channel] = {partial(self._publish, each): each for each in self._channels}
        recovery: dict[Job, _Channel] = {partial(self._free_lost, each): each for each in self._channels}
        housekeeping: dict[Job, _Channel] = {job: each for each in self._channels for job in each.housekeeping.jobs}
        self._activation_jobs: dict[Job, _Channel] = {
            partial(self._activate, each): each for each in self._channels if not each.is_active
        }
        self._channel_jobs = self._publish_jobs | recovery | housekeeping | self._activation_jobs
        self._broker_jobs: Sequence[Job] = (self._check_broker, *self._publish_jobs, *recovery)
        self._table_jobs: Sequence[Job] = (self._report_progress, *self._activation_jobs, *housekeeping)
        self._unrepaired: set[Outbox] = set()
        """Outboxes whose table was unavailable when the broker lost its contents."""
        self._channel_error: psycopg.Error | None = None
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
                    try:
                        self._round()
                    except BrokerError as error:
                        self._broker_down(error)
                    self._rest_until_due(self._session())
                except psycopg.Error as error:
                    self._database_down(error)
        finally:
            self._leave()

    def run_once(self) -> int:
        """Publish what is due as far as the window allows, and leave; returns how many ids went out.

        Raises ``BrokerError`` or ``psycopg.Error`` when broker or database is down.
        """
        try:
            while not self._rest.stopping and (pending := self._list_unfinished_publish_jobs()):
                self._rest.wait(min(map(self._get_due_at, pending)) - time.monotonic())
                self._round()
        finally:
            self._leave()
        if self._channel_error:
            raise self._channel_error
        return self._published

    def _list_unfinished_publish_jobs(self) -> list[Job]:
        jobs = [(job, channel) for job, channel in self._publish_jobs.items() if channel.is_active]
        return [job for job, channel in jobs if not self._due_at[job] and not channel.backoff.is_failing(job)]

    def _round(self) -> None:
        try:
            published = self._run_due(self._broker_jobs)
        finally:
            # A lost connection is reopened only after the backoff.
            if self._connection is not None and not self._connection.closed:
                self._run_due(self._table_jobs)
        if published:
            if self._failures:
                _log.info("relay_recovered", extra={"failures": self._failures})
            self._failures = 0

    def _get_due_at(self, job: Job) -> float:
        channel = self._channel_jobs.get(job)
        if channel and not channel.is_active and job not in self._activation_jobs:
            return math.inf
        return max(self._due_at[job], channel.backoff.get_ready_at(job) if channel else 0.0)

    def _run_due(self, jobs: Sequence[Job]) -> bool:
        """Run the jobs that are due. Return whether there were any."""
        done = False
        for job in jobs:
            if self._get_due_at(job) <= time.monotonic():
                self._run_job(job)
                done = True
        return done

    def _run_job(self, job: Job) -> None:
        """Run a job. If a channel's job fails and the connection survives, only that channel backs off."""
        connection, channel, started_at = self._session(), self._channel_jobs.get(job), time.monotonic()
        try:
            with self._sessions.limits(connection):
                seconds = job(connection)
        except psycopg.Error as error:
            if channel is None or connection.closed:
                raise
            self._channel_error = error
            seconds = channel.backoff.record_failure(job, started_at=started_at, now=time.monotonic())
            self._signals.emit(DatabaseUnavailable("relay", f"{channel.feed.outbox.name}: {redacted(error)}", seconds))
            if not isinstance(error, psycopg.errors.LockNotAvailable):
                # The session may be the cause: it may be on a standby, or have plans from before a migration.
                connection.close()
                self._session()
        else:
            self._due_at[job] = time.monotonic() + seconds if seconds else 0.0
            if channel:
                channel.backoff.record_success(job)

    def _rest_until_due(self, connection: Connection[Any]) -> None:
        seconds = min(map(self._get_due_at, self._due_at)) - time.monotonic()
        if seconds > 0 and self._rest.until_new_mail(connection, seconds):
            self._look_now()

    def _activate(self, channel: _Channel, connection: Connection[Any]) -> float:
        channel.is_active = channel.feed.is_needed is None or channel.feed.is_needed(connection)
        return math.inf if channel.is_active else DORMANT_SECONDS

    def _publish(self, channel: _Channel, connection: Connection[Any]) -> float:
        """Publish a channel's due rows. The polling interval grows while no channel has any."""
        channel.is_publishing = False
        if channel.feed.outbox in self._unrepaired:
            self._lost += unpublish_all(connection, channel.feed.outbox)
            self._unrepaired.remove(channel.feed.outbox)
            return 0.0
        if not channel.is_counted:
            channel.window.count(connection)
            channel.is_counted = True
        before = self._published
        more = self._publish_feed(connection, channel)
        channel.is_publishing = self._published > before
        if any(each.is_publishing for each in self._channels):
            self._idle_looks = 0
            self._doing = "publishing"
        else:
            self._idle_looks += 1
            is_full = any(0 in each.window.room.values() for each in self._channels)
            self._doing = "waiting for workers" if is_full else "idle"
        if more:
            return 0.0
        idle_rounds = self._idle_looks // sum(each.is_active for each in self._channels)
        return wait_seconds(idle_rounds, self._settings.relay_busy_poll_seconds, self._settings.relay_poll_seconds)

    def _publish_feed(self, connection: Connection[Any], channel: _Channel) -> bool:
        """Take due rows, mark them, publish their ids, commit. Whatever fails before the commit publishes them again.

        Returns whether there is more to publish.
        """
        feed, window, housekeeping = channel.feed, channel.window, channel.housekeeping
        more = feed.fill is not None and feed.fill(connection)
        started = time.monotonic()
        # A broker that takes ids but is too slow to say so gets the same ones again: few, while that lasts.
        limit = max(1, self._settings.relay_batch_size >> min(2 * self._failures, 30))
        published = 0
        provider = self._workers_provider if feed.workers_know_provider else feed.provider
        with connection.transaction():
            taken = relay_queries.take(connection, feed.outbox, window.room, limit=limit, provider=provider)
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

    def _report(self, feed: Feed, count: int, seconds: float, taken: relay_queries.Taken) -> None:
        republished = min(self._lost, count)
        self._lost -= republished
        self._published += count
        age = max(row.age_seconds for row in taken.rows)
        self._signals.emit(Published(count, seconds, age, republished, channel=feed.outbox.name))

    def _check_broker(self, connection: Connection[Any]) -> float:
        try:
            freed = repair(
                connection, (each.feed.outbox for each in self._channels), self._broker, self._unrepaired.add
            )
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

    def _free_lost(self, channel: _Channel, connection: Connection[Any]) -> float:
        freed = channel.housekeeping.free_lost(connection, self._broker)
        if freed:
            self._lost += freed
            self._look_now()
        return min(LOST_SECONDS, max(0.2, self._settings.republish_seconds / 5))

    def _report_progress(self, connection: Connection[Any]) -> float:
        details = {key: value for each in self._channels for key, value in each.feed.details.items()}
        self._name = process_registry.report_progress(
            connection,
            "relay",
            self._doing,
            details | {"published": self._published} | ({SHARES_BROKER: True} if self._shares_broker else {}),
            started=self._name is None,
        )
        if any(each.feed.workers_know_provider for each in self._channels):
            names = process_registry.providers(connection)
            self._workers_provider = names[0] if len(names) == 1 else None
        return min(PROGRESS_SECONDS, self._settings.health_stale_seconds / 3)

    def _look_now(self) -> None:
        # But not before a broker that is down is tried again.
        self._due_at |= dict.fromkeys(self._publish_jobs, self._broker_at)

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
            for channel in self._channels:
                channel.is_counted = False
        return self._connection

    def _leave(self) -> None:
        if self._connection is not None and not self._connection.closed:
            try:
                process_registry.forget(self._connection, process_registry.process_name("relay"))
                # Else producers would notify nobody.
                relay_state.set_asleep(self._connection, asleep=False)
            except psycopg.Error as error:
                _log.warning("relay_left_without_a_word", extra={"reason": redacted(error)})
            self._connection.close()
        self._broker.close()
