"""The relay's main loop, which publishes the ids of due rows to the broker."""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

import psycopg
from psycopg import Connection

from outbox_mail.constants import SEEN_MARK, SHARES_BROKER, WAITS_FOR_BROKER
from outbox_mail.outbox import process_registry, relay_queries, relay_state
from outbox_mail.outbox.records import Outbox
from outbox_mail.outbox.relay_survey import survey_channel
from outbox_mail.outbox.signals import BrokerLost, DatabaseUnavailable, Published, PublishFailed, Signals
from outbox_mail.settings import Settings
from outbox_mail.telemetry.probes import HealthState, compute_stall_limit_seconds

from . import housekeeping
from .admission import BACKLOG_POLL_SECONDS, Admission
from .backoff import BACKOFF_SECONDS, ChannelBackoff, compute_backoff_seconds
from .backpressure import PublishWindow, pack_into_tasks
from .broker import Broker, BrokerError, ChannelConfig, SharedBrokerError, format_redacted_error
from .database import build_session_factory
from .floors import PollFloors, ScanThrottle
from .recovery import LostMessageRecovery
from .wakeup import IdleWaiter

BROKER_CHECK_SECONDS: Final = 5.0
HEARTBEAT_SECONDS: Final = 5.0
DORMANT_SECONDS: Final = 3.0
LOST_CHECK_SECONDS: Final = 1.0
SLOW_JOB_SECONDS: Final = 0.25
"""The duration after which a job's cached query plans are suspected of being made for a much smaller table."""
_MAX_SKIP_SECONDS: Final = 60.0
"""The longest time for which a poll, or the check of an unused channel, is skipped for lack of any sign of work."""
_IDLE_JOB_SECONDS: Final = 1.0
"""A job that waits this long has no more work. If it was slow all the same, it read dead rows and waits longer."""
_NOTIFIED_IDLE_ROUNDS: Final = 2
"""The number of short polling delays to skip while producers announce their messages, since those polls find little."""

_SHARED_BROKER_ADVICE: Final = (
    "another installation uses this Redis database. Give each installation its own OUTBOX_MAIL_BROKER_URL"
)

_log = logging.getLogger(__name__)

Job = Callable[[Connection[Any]], float]
"""A function that the relay runs repeatedly. It returns the number of seconds to wait before its next run."""


@dataclass(slots=True)
class _ChannelState:
    config: ChannelConfig
    window: PublishWindow
    admission: Admission
    housekeeping: housekeeping.Housekeeping
    recovery: LostMessageRecovery
    backoff: ChannelBackoff
    is_active: bool
    floors: PollFloors = field(default_factory=PollFloors)
    is_counted: bool = False
    """Whether the published rows have been counted since the relay last connected."""
    is_publishing: bool = False
    is_full: bool = False
    """Whether the window may have limited the latest poll."""


class Relay:
    """Polls the outbox tables and publishes the ids of due messages to the broker.

    The relay is single-threaded and reconnects after database and broker errors. Each loop iteration publishes
    messages, runs any periodic jobs that are due, and then sleeps until a job is due or a new message arrives.
    """

    def __init__(self, settings: Settings, configs: Sequence[ChannelConfig], broker: Broker, signals: Signals) -> None:
        self._settings, self._broker, self._signals = settings, broker, signals
        self._sessions = build_session_factory(settings)
        self._channels = [self._build_channel_state(config) for config in configs]
        self._publish_jobs: dict[Job, _ChannelState] = {
            partial(self._publish_due_messages, each): each for each in self._channels
        }
        recovery: dict[Job, _ChannelState] = {
            partial(self._requeue_lost_messages, each): each for each in self._channels
        }
        periodic: dict[Job, _ChannelState] = {job: each for each in self._channels for job in each.housekeeping.jobs}
        self._survey_jobs: dict[Job, _ChannelState] = {
            partial(self._survey_channel, each, poll, requeue): each
            for each, poll, requeue in zip(self._channels, self._publish_jobs, recovery, strict=True)
        }
        self._hold_jobs: dict[Job, _ChannelState] = {
            each.housekeeping.process_ended_holds: each for each in self._channels
        }
        self._activation_jobs: dict[Job, _ChannelState] = {
            partial(self._activate_channel_if_needed, each): each for each in self._channels if not each.is_active
        }
        self._channel_jobs = self._publish_jobs | recovery | periodic | self._hold_jobs | self._activation_jobs
        self._channel_jobs |= self._survey_jobs
        self._broker_jobs: Sequence[Job] = (self._check_broker_marker, *self._publish_jobs, *recovery)
        self._table_jobs: Sequence[Job] = (self._send_heartbeat, *self._activation_jobs, *periodic)
        self._throttles = {job: ScanThrottle() for job in (*self._survey_jobs, *recovery, *periodic)}
        self._channel_error: psycopg.Error | None = None
        self._due_at: dict[Job, float] = dict.fromkeys(
            (*self._channel_jobs, *self._broker_jobs, *self._table_jobs), 0.0
        )
        self._skip_until: dict[Job, float] = {}
        """The jobs that have nothing to do. A job is removed at the first sign of work, and then runs when due."""
        self._idle = IdleWaiter(listens=settings.relay_listen and not settings.transaction_pooler)
        self._idle_polls = self._failures = 0
        """The number of consecutive polls that found nothing, and the number of consecutive errors."""
        self._broker_retry_at = 0.0
        self._connection: Connection[Any] | None = None
        self._name: str | None = None
        self._workers_provider: str | None = None
        self._worker_names: set[str] = set()
        self._activity = "starting"
        self._published = self._lost = 0
        self._marker: str | None = None
        self._stored_marker: str | None = None
        self._shares_broker = False
        self._progress_at: float | None = None

    def check_health(self) -> HealthState:
        """Return the state of the relay for the HTTP probes. It is safe to call this method from another thread."""
        if self._idle.stopping:
            return HealthState.STOPPING
        if self._progress_at is None:
            return HealthState.STARTING
        settings = self._settings
        timeout_seconds = settings.relay_database_timeout_seconds + settings.broker_timeout_seconds
        limit_seconds = compute_stall_limit_seconds(settings, timeout_seconds) + settings.relay_backoff_max_seconds
        if time.monotonic() - self._progress_at > limit_seconds:
            return HealthState.HUNG
        is_failing = any(channel.backoff.is_failing(job) for job, channel in self._publish_jobs.items())
        if is_failing or self._connection is None or self._connection.closed:
            return HealthState.DATABASE_UNAVAILABLE
        states = {"starting": HealthState.STARTING, WAITS_FOR_BROKER: HealthState.BROKER_UNAVAILABLE}
        return states.get(self._activity, HealthState.OK)

    def stop(self) -> None:
        """Ask the relay to stop after the current loop iteration.

        It is safe to call this method from a signal handler or another thread.
        """
        self._idle.stopping = True

    def wait(self, seconds: float) -> bool:
        """Sleep for the given number of seconds or until ``stop()`` is called. Return True if the relay is stopping."""
        self._idle.wait(seconds)
        return self._idle.stopping

    def run(self) -> None:
        """Publish due messages until ``stop()`` is called. Keep retrying if the broker or database is unavailable."""
        try:
            while not self._idle.stopping:
                try:
                    try:
                        self._run_iteration()
                    except BrokerError as error:
                        self._handle_broker_error(error)
                    self._wait_until_due(self._get_connection())
                except psycopg.Error as error:
                    self._handle_database_error(error)
        finally:
            self._shutdown()

    def run_once(self) -> int:
        """Publish the messages that are currently due, shut down, and return the number published.

        The window limits how many messages are published. Raises ``BrokerError`` or
        ``psycopg.Error`` if the broker or the database is unavailable.
        """
        for channel in self._channels:
            channel.admission.allow_maximum()
            channel.floors.disable()
        try:
            while not self._idle.stopping and (pending := self._list_unfinished_publish_jobs()):
                self._idle.wait(min(map(self._get_next_run_time, pending)) - time.monotonic())
                self._run_iteration()
        finally:
            self._shutdown()
        if self._channel_error:
            raise self._channel_error
        return self._published

    def _build_channel_state(self, config: ChannelConfig) -> _ChannelState:
        settings, admission = self._settings, Admission(config.outbox)
        publish = partial(self._schedule_immediate_poll, config.outbox)
        return _ChannelState(
            config,
            PublishWindow(config, self._broker, settings),
            admission,
            housekeeping.Housekeeping(config, settings, self._signals, admission, publish),
            LostMessageRecovery(config, self._broker, settings),
            ChannelBackoff(settings.relay_backoff_max_seconds),
            is_active=config.is_needed is None,
        )

    def _list_unfinished_publish_jobs(self) -> list[Job]:
        jobs = [(job, channel) for job, channel in self._publish_jobs.items() if channel.is_active]
        return [job for job, channel in jobs if not self._due_at[job] and not channel.backoff.is_failing(job)]

    def _run_iteration(self) -> None:
        self._run_due_jobs(self._survey_jobs)
        # After downtime, a recurring window holds nothing until it has been moved to its current occurrence.
        self._run_due_jobs(self._hold_jobs)
        try:
            published = self._run_due_jobs(self._broker_jobs)
        finally:
            # A lost connection is reopened only after the backoff.
            if self._connection is not None and not self._connection.closed:
                self._run_due_jobs(self._table_jobs)
        if published:
            if self._failures:
                _log.info("relay_recovered", extra={"failures": self._failures})
            self._failures = 0

    def _get_next_run_time(self, job: Job) -> float:
        channel = self._channel_jobs.get(job)
        if channel and not channel.is_active and job not in self._activation_jobs:
            return math.inf
        ready_at = channel.backoff.get_ready_at(job) if channel else 0.0
        return max(self._due_at[job], ready_at, self._skip_until.get(job, 0.0))

    def _run_due_jobs(self, jobs: Iterable[Job]) -> bool:
        """Run the jobs that are due, and return True if at least one job ran."""
        done = False
        for job in jobs:
            if self._get_next_run_time(job) <= time.monotonic():
                self._run_job(job)
                done = True
        return done

    def _run_job(self, job: Job) -> None:
        """Run a job and schedule its next run.

        A database error delays only the channel that the job belongs to. The error is re-raised if the connection
        was lost or the job belongs to no channel.
        """
        connection, channel, started_at = self._get_connection(), self._channel_jobs.get(job), time.monotonic()
        self._skip_until.pop(job, None)
        try:
            with self._sessions.apply_timeouts(connection):
                seconds = job(connection)
                if time.monotonic() - started_at >= SLOW_JOB_SECONDS:
                    connection.execute("DISCARD PLANS")
        except psycopg.Error as error:
            if channel is None or connection.closed:
                raise
            self._channel_error = error
            seconds = channel.backoff.record_failure(job, started_at=started_at, now=time.monotonic())
            self._signals.emit(
                DatabaseUnavailable("relay", f"{channel.config.outbox.name}: {format_redacted_error(error)}", seconds)
            )
            if isinstance(error, psycopg.errors.LockNotAvailable):
                _log.warning("channel_locked", extra={"channel": channel.config.outbox.name})
            else:
                # The session may be the cause: it may be on a standby, or have plans from before a migration.
                connection.close()
                self._get_connection()
        else:
            if job in self._throttles and seconds >= _IDLE_JOB_SECONDS:
                seconds = max(seconds, self._throttles[job].record_scan(time.monotonic() - started_at))
            self._due_at[job] = time.monotonic() + seconds if seconds else 0.0
            if channel:
                channel.backoff.record_success(job)

    def _wait_until_due(self, connection: Connection[Any]) -> None:
        seconds = min(map(self._get_next_run_time, self._due_at)) - time.monotonic()
        outboxes = [each.config.outbox for each in self._channels]
        for table in self._idle.wait_for_messages(connection, seconds) if seconds > 0 else ():
            self._schedule_immediate_poll(
                next((each for each in outboxes if table.startswith(each.table_prefixes)), None)
            )

    def _activate_channel_if_needed(self, channel: _ChannelState, connection: Connection[Any]) -> float:
        channel.is_active = channel.config.is_needed is None or channel.config.is_needed(connection)
        if channel.is_active:
            return math.inf
        self._skip_jobs(self._activation_jobs, channel)
        return DORMANT_SECONDS

    def _survey_channel(self, channel: _ChannelState, poll: Job, requeue: Job, connection: Connection[Any]) -> float:
        """Find out with one read which of the channel's jobs have nothing to do, and skip them until the next read."""
        try:
            survey = survey_channel(connection, channel.config.outbox, finds_due=poll in self._skip_until)
        except psycopg.Error:
            # Some jobs may still work, and a poll must fail before the relay reports itself as not ready.
            self._skip_until.clear()
            raise
        needed = channel.housekeeping.find_needed_jobs(survey) | {requeue: survey.has_published}
        for job, is_needed in needed.items():
            self._skip_until[job] = 0.0 if is_needed else math.inf
        if survey.has_due:
            del self._skip_until[poll]
        self._idle.record_flag(is_asleep=survey.is_asleep)
        self._stored_marker = survey.broker_marker
        return housekeeping.IDLE_SECONDS

    def _skip_jobs(self, jobs: Mapping[Job, _ChannelState], channel: _ChannelState) -> None:
        for job, owner in jobs.items():
            if owner is channel:
                self._skip_until[job] = time.monotonic() + _MAX_SKIP_SECONDS

    def _can_survey_replace_polls(self, channel: _ChannelState, idle_rounds: int) -> bool:
        """Return whether the polls have slowed down to the pace of the survey, and can only find due messages."""
        settings = self._settings
        if not self._idle.is_listening or settings.relay_poll_seconds < housekeeping.IDLE_SECONDS:
            return False
        if channel.config.fill or channel.admission.backlogs or channel.is_full:
            return False
        # Polls also count the published messages, and an outdated count would hold back the next ones.
        if any(channel.window.outstanding.values()) and self._broker.get_capacity(channel.config) is None:
            return False
        return idle_rounds >= math.log2(settings.relay_poll_seconds / settings.relay_busy_poll_seconds)

    def _publish_due_messages(self, channel: _ChannelState, connection: Connection[Any]) -> float:
        """Publish a batch of the channel's due messages and return the number of seconds until the next poll.

        The delay grows for as long as all channels are idle.
        """
        channel.is_publishing = False
        if not channel.is_counted:
            channel.window.recount_published(connection)
            channel.is_counted = True
        before = self._published
        more = self._publish_batch(connection, channel)
        channel.is_publishing = self._published > before
        if any(each.is_publishing for each in self._channels):
            self._idle_polls = 0
            self._activity = "publishing"
        else:
            self._idle_polls += 1
            self._activity = "waiting for workers" if any(each.is_full for each in self._channels) else "idle"
        if more:
            return 0.0
        idle_rounds = self._idle_polls // sum(each.is_active for each in self._channels)
        if channel.floors.is_full_scan and self._can_survey_replace_polls(channel, idle_rounds):
            self._skip_jobs(self._publish_jobs, channel)
        if self._idle.is_notified and not channel.is_full:
            idle_rounds = max(idle_rounds, _NOTIFIED_IDLE_ROUNDS)
        seconds = compute_backoff_seconds(
            idle_rounds, self._settings.relay_busy_poll_seconds, self._settings.relay_poll_seconds
        )
        seconds = channel.floors.limit_wait(seconds, time.monotonic())
        return min(seconds, BACKLOG_POLL_SECONDS) if channel.admission.backlogs else seconds

    def _publish_batch(self, connection: Connection[Any], channel: _ChannelState) -> bool:
        """Mark a batch of due messages as published, send their ids to the broker, and commit.

        Return True if more messages may be due. If anything fails before the commit, the messages are published
        again later.
        """
        config, window, admission = channel.config, channel.window, channel.admission
        more = config.fill is not None and config.fill(connection)
        started = time.monotonic()
        # A broker that accepts ids but times out receives them again, so shrink the batch to limit duplicates.
        limit = max(1, self._settings.relay_batch_size >> min(2 * self._failures, 30))
        published = 0
        provider = self._workers_provider if config.workers_know_provider else config.provider
        capacity = window.capacity
        allowances = admission.compute_allowances(connection, capacity, limit)
        with connection.transaction():
            polled_at = time.monotonic()
            batch = relay_queries.take_due_rows(
                connection,
                config.outbox,
                capacity,
                limit=limit,
                provider=provider,
                allowances=allowances,
                max_ages=channel.floors.start_poll(polled_at),
            )
            poll_seconds = time.monotonic() - polled_at
            if batch.at:
                tasks = pack_into_tasks(
                    config,
                    batch.rows,
                    self._settings.relay_ids_per_task,
                    window.outstanding,
                    is_throttling=bool(admission.backlogs),
                )
                published = self._broker.publish(tasks, batch.at)
        if published:
            self._report_published_batch(config, published, time.monotonic() - started, batch)
        channel.floors.finish_poll(batch, polled_at, poll_seconds)
        window.record_published(batch.rows)
        admission.record_published(batch)
        channel.is_full = batch.total >= min(capacity.values())
        if batch.expired:
            channel.housekeeping.fail_expired_messages(connection)
        window.recount_published(connection)
        if not allowances.backlogs:
            return more or batch.total >= limit
        # Backlogs fill only half of a batch, and rows that were merely moved out of one have not used its allowance.
        is_half_full = 2 * batch.total >= max(1, min(limit, max(capacity.values())))
        return more or is_half_full or batch.total > len(batch.rows) + batch.expired

    def _report_published_batch(
        self, config: ChannelConfig, count: int, seconds: float, batch: relay_queries.DueBatch
    ) -> None:
        republished = min(self._lost, count)
        self._lost -= republished
        self._published += count
        age = max(row.age_seconds for row in batch.rows)
        self._signals.emit(Published(count, seconds, age, republished, channel=config.outbox.name))

    def _check_broker_marker(self, connection: Connection[Any]) -> float:
        try:
            if not self._broker.is_intact(self._stored_marker):
                self._stored_marker = self._replace_broker_marker(connection)
        except SharedBrokerError:
            if not self._shares_broker:
                _log.error("broker_shared", extra={"advice": _SHARED_BROKER_ADVICE})
            self._shares_broker = True
        else:
            self._shares_broker = False
            if self._marker != self._stored_marker:
                # Workers compare the reported marker with the one in their Redis database.
                self._marker = self._stored_marker
                self._due_at[self._send_heartbeat] = 0.0
        return BROKER_CHECK_SECONDS

    def _replace_broker_marker(self, connection: Connection[Any]) -> str | None:
        """Return a new marker and report the loss of the old one, unless another relay has just replaced it."""
        with connection.transaction():
            marker = relay_state.lock_broker_marker(connection)
            if self._broker.is_intact(marker):
                return marker
            new_marker = self._broker.write_marker()
            relay_state.save_broker_marker(connection, new_marker)
        if marker is not None:
            self._signals.emit(BrokerLost(sum(sum(each.window.outstanding.values()) for each in self._channels)))
        return new_marker

    def _requeue_lost_messages(self, channel: _ChannelState, connection: Connection[Any]) -> float:
        count = channel.recovery.unpublish_lost_messages(connection)
        if count:
            self._lost += count
            self._schedule_immediate_poll(channel.config.outbox)
        if count >= self._settings.relay_batch_size:
            return 0.0
        return min(LOST_CHECK_SECONDS, max(0.2, self._settings.republish_seconds / 5))

    def _send_heartbeat(self, connection: Connection[Any]) -> float:
        details = {key: value for each in self._channels for key, value in each.config.details.items()}
        details["published"] = self._published
        if self._marker:
            details[SEEN_MARK] = self._marker
        if self._shares_broker:
            details[SHARES_BROKER] = True
        self._name = process_registry.record_heartbeat(
            connection, "relay", self._activity, details, started=self._name is None
        )
        workers = process_registry.read_worker_details(connection)
        for channel in self._channels:
            channel.window.resize(workers.values())
        names = {name for each in workers.values() for name in each.get(process_registry.PROVIDERS, ())}
        self._workers_provider = names.pop() if len(names) == 1 else None
        if workers.keys() - self._worker_names:
            # A new worker may have brought the first destination.
            for job in self._activation_jobs:
                self._skip_until.pop(job, None)
        self._worker_names = set(workers)
        return min(HEARTBEAT_SECONDS, self._settings.health_stale_seconds / 3)

    def _schedule_immediate_poll(self, outbox: Outbox | None = None) -> None:
        """Poll the given outbox, or all outboxes, as soon as the backoff after a broker error allows."""
        for job, channel in self._publish_jobs.items():
            if outbox is None or channel.config.outbox is outbox:
                self._due_at[job] = self._broker_retry_at
                self._skip_until.pop(job, None)
        for job, channel in self._activation_jobs.items():
            if outbox is None or channel.config.outbox is outbox:
                self._skip_until.pop(job, None)

    def _handle_broker_error(self, error: BrokerError) -> None:
        seconds = self._compute_backoff_seconds()
        self._broker_retry_at = time.monotonic() + seconds
        self._due_at |= dict.fromkeys(self._broker_jobs, self._broker_retry_at)
        self._skip_until.clear()
        self._activity = WAITS_FOR_BROKER
        self._signals.emit(PublishFailed(str(error), seconds))

    def _handle_database_error(self, error: psycopg.Error) -> None:
        seconds = self._compute_backoff_seconds()
        if self._connection is not None:
            self._connection.close()
        self._signals.emit(DatabaseUnavailable("relay", format_redacted_error(error), seconds))
        self._idle.wait(seconds)

    def _compute_backoff_seconds(self) -> float:
        self._failures += 1
        return compute_backoff_seconds(self._failures - 1, BACKOFF_SECONDS, self._settings.relay_backoff_max_seconds)

    def _get_connection(self) -> Connection[Any]:
        # Every job and every wait starts here, including the retries during an outage.
        self._progress_at = time.monotonic()
        if self._connection is None or self._connection.closed:
            self._connection = self._sessions.open()
            self._skip_until.clear()
            self._idle.on_connect(self._connection)
            if self._name is None:
                self._register_channels(self._connection)
            with self._sessions.apply_timeouts(self._connection):
                # Register before counting, because the window is divided among the registered relays.
                self._send_heartbeat(self._connection)
            for channel in self._channels:
                channel.is_counted = False
        return self._connection

    def _register_channels(self, connection: Connection[Any]) -> None:
        for register in filter(None, (each.config.register for each in self._channels)):
            # One channel's tables must not stop the other channel. The channel's first poll retries and reports errors.
            with suppress(psycopg.Error), self._sessions.apply_timeouts(connection):
                register(connection)

    def _shutdown(self) -> None:
        if self._connection is not None and not self._connection.closed:
            try:
                process_registry.deregister_process(self._connection, process_registry.get_process_name("relay"))
                # Stop producers from sending notifications with no listener.
                relay_state.set_relay_idle(self._connection, asleep=False)
            except psycopg.Error as error:
                _log.warning("relay_deregistration_failed", extra={"reason": format_redacted_error(error)})
            self._connection.close()
        self._broker.close()
