"""The worker threads, which take queued messages and run them through their pipeline.

Start at ``_run_worker_loop()``. ``docs/reference/glossary.md`` defines *limit group*, *subqueue*, *slot* and *park*.
A message takes these steps:

1. ``submit()`` queues its id. If its limit group is unknown, ``_assign_groups()`` looks it up and queues the message
   again.
2. ``_reserve_slot()`` asks the limiter for a slot. Without one, the message returns to its subqueue or is parked.
   So does an account's message if ``_reserve_host()`` finds that its host has no free thread.
3. ``_deliver_message()`` has the pipeline claim, send and record it. If the claim finds a suspected poison message, it
   joins the *suspects* instead, and waits for the schedule in ``poison_isolation.py``. If the claim finds an earlier
   message to the same recipient, ``_give_turn()`` queues that one first.
4. Before the pipeline records an acceptance, it calls ``_reserve_next_job()``, so that the same write can claim the
   thread's next message.

Threads
    Celery's task threads, or the relay under ``outbox-mail run``, submit message ids. Each channel has its own sender
    threads, which run ``_run_worker_loop()``. A sender starts when a message needs one and none is idle, and ends after
    an idle minute. Monitors and health checks call in from their own threads.

Locks
    One lock guards every ``ChannelQueue``, the set of workers, the isolation schedule and the stopping flag. All
    conditions share it. It is never held during a call to PostgreSQL, Redis or a provider. Health checks read copies
    instead of taking it, and a sender replaces two values without it: its start time and its channel's ``failure``.
    Only its own thread changes a ``_Worker``.

Invariants
    - A queued message is unclaimed, so losing the queue loses nothing: the relay publishes its messages again.
    - A ``QueuedMessage`` is in one place: the queue, the suspects or a worker. The thread that removes it from the
      pool, or detaches it from its batch, reports its outcome. An id may be queued twice, in which case the claim
      decides which copy is sent.
    - A queued message occupies no thread. One idle sender watches the clock for a channel's subqueues.
    - Senders wake in a chain. A submitter calls ``_wake_thread()`` once, and a woken sender that takes a message calls
      it again before it sends. The chain stops once every subqueue is empty or waits for a limit.
    - The limiter decides how many senders a provider or priority may occupy. The pool only caps their sum.
    - A channel queues messages only once it has a sender, and keeps its last sender until shutdown. Its queue therefore
      drains even if the system refuses further threads, and a channel with one thread always uses the same one.
    - After ``shutdown()``, nothing is queued and no sender starts.
"""

from __future__ import annotations

import gc
import logging
import math
import sys
import threading
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import count
from typing import Final
from uuid import UUID

from outbox_mail.constants import Priority
from outbox_mail.errors import BusyError, DatabaseUnavailableError, get_error_class_name
from outbox_mail.outbox import relay_queries
from outbox_mail.outbox.deliver import limit_groups
from outbox_mail.outbox.deliver.batch import DeliveryBatch, Outcome
from outbox_mail.outbox.deliver.channel_queue import ChannelQueue, Failure
from outbox_mail.outbox.deliver.delivery import DeliveryPipeline
from outbox_mail.outbox.deliver.earlier_messages import ReorderingPlanner
from outbox_mail.outbox.deliver.job import Claim, DeliveryJob
from outbox_mail.outbox.deliver.message_queue import UNKNOWN_GROUP, MessageQueue, QueuedMessage
from outbox_mail.outbox.deliver.poison_isolation import IsolationSchedule
from outbox_mail.outbox.deliver.pre_send_errors import describe_exception
from outbox_mail.outbox.limits.byte_budget import limit_malloc_retention
from outbox_mail.outbox.limits.rate_limiter import LimitGroup, Slot
from outbox_mail.outbox.recipient_order import EarlierMessage

_log = logging.getLogger(__name__)

QUEUED_PER_THREAD: Final = 2
"""The number of ids to queue per thread, so that threads stay busy while the next batch arrives."""
_SWITCH_SECONDS: Final = 0.05
"""The interpreter's thread switch interval.

The default of 5 ms makes threads preempt each other mid-message, although each releases the GIL for network I/O
within a millisecond anyway.
"""
_OBJECTS_PER_COLLECTION: Final = 10_000
"""The garbage collection threshold. At the default of 700, rescanning the threads' objects uses 3% of the CPU time."""
_IDLE_SECONDS: Final = 60.0
"""The time without a message after which a thread ends."""
_START_ERROR_LOG_SECONDS: Final = 60.0
"""The minimum interval between log entries about threads that could not be started."""
_ISOLATION_POLL_SECONDS: Final = 0.25
"""How often idle threads check whether a suspected poison message can be started."""
_MAX_WAIT_SECONDS: Final = 5.0
"""The maximum time that a message waits in this process for a limit, before it is parked in the database."""
_RETURN_WAIT_SECONDS: Final = 2.0
"""The time after which returning a batch's messages to the relay continues in the background."""


def optimize_python_for_threads() -> None:
    """Tune the thread switch interval, the garbage collector and the allocator for dozens of worker threads."""
    sys.setswitchinterval(_SWITCH_SECONDS)
    gc.set_threshold(_OBJECTS_PER_COLLECTION)
    limit_malloc_retention()


def _close_django_connections() -> None:
    """Close the connections that the application's code, such as a provider or template hook, opened in this thread.

    They would otherwise outlive the thread until a full garbage collection, and never return to Django's pool.
    """
    django_db = sys.modules.get("django.db")
    if django_db:
        # Django may be imported but not configured.
        with suppress(Exception):
            django_db.connections.close_all()


def _report_deferred(messages: Iterable[QueuedMessage], code: str) -> None:
    for message in messages:
        if message.batch:
            message.batch.defer([message.id], code)


def _choose_first_group(channel: ChannelQueue) -> LimitGroup | None:
    """Return the limit group in which submitted messages start. The caller must hold the pool's lock."""
    # At a limit, even messages that share one limit group are looked up, because accounts and templates take turns.
    if channel.queue.is_at_limit(time.monotonic()):
        return UNKNOWN_GROUP
    return limit_groups.get_common_group(channel.pipeline)


def _make_messages(
    pipeline: DeliveryPipeline,
    priority: Priority,
    ids: Sequence[UUID],
    batch: DeliveryBatch | None,
    group: LimitGroup | None = None,
) -> list[QueuedMessage]:
    if group is None:
        group = limit_groups.get_common_group(pipeline)
    now = time.monotonic()
    providers = group.providers if group else ()
    return [QueuedMessage(pipeline, DeliveryJob(id_, providers=providers), priority, batch, group, now) for id_ in ids]


def _move_to_front(queue: MessageQueue, message: QueuedMessage, batch: DeliveryBatch | None) -> bool:
    """Make a message the next of its subqueue. The caller must hold the pool's lock.

    If the message is already queued, it stays in its own batch. Otherwise it joins ``batch``, and False is returned if
    that is full or closed.
    """
    copies = queue.remove(lambda each: each.id == message.id)
    if not copies and batch and not batch.add_successor(message.id):
        return False
    for owner in [each.batch for each in copies] or [batch]:
        queue.add_first(replace(message, job=replace(message.job), batch=owner))
    return True


@dataclass(slots=True, eq=False)
class _Worker:
    """The state of one thread of the pool."""

    channel: ChannelQueue
    wakeup: threading.Condition
    message: QueuedMessage | None = None
    next_message: QueuedMessage | None = None
    """The message that was reserved, and possibly claimed, while the current one was being recorded."""
    overflow: list[tuple[list[QueuedMessage], LimitGroup]] = field(default_factory=list)
    """The messages to park behind a limit once the current message is recorded."""


class DeliveryThreadPool:
    """Delivers queued messages in order of priority.

    Each channel has its own queue and threads, and its limiter divides the threads among its providers. A provider
    that hangs, or a table that is locked, therefore takes no thread from the others.
    """

    def __init__(
        self, number: int, *, timeout_seconds: float, hangs_after_seconds: float, lease_seconds: float = math.inf
    ) -> None:
        """Create the pool. A channel without thread limits gets up to ``number`` threads.

        ``timeout_seconds`` is how long ``submit()`` waits for a full queue that accepts nothing. A thread is
        considered hung after spending ``hangs_after_seconds`` on one message. ``lease_seconds`` limits how long a
        running delivery can delay a suspected poison message.
        """
        self._number = number
        self._timeout_seconds, self._hangs_after_seconds = timeout_seconds, hangs_after_seconds
        self._lock = threading.Lock()
        self._stopping = False
        self._schedule = IsolationSchedule(lease_seconds)
        self._reordering = ReorderingPlanner()
        self._channels: Final[dict[int, ChannelQueue]] = {}
        """The channels in use, keyed by the ``id()`` of their ``DeliveryPipeline``."""
        self._workers: Final[dict[_Worker, threading.Thread]] = {}
        self._thread_numbers = count(1)
        self._start_error_logged_at = -math.inf

    def start_channel(self, delivery: DeliveryPipeline, *, threads: int) -> None:
        """Set a channel's maximum number of threads, before its first use.

        Messages that meet a limit are parked in the database immediately, or after a brief wait if it is learned.
        """
        queue = MessageQueue(QUEUED_PER_THREAD * threads, -math.inf)
        with self._lock:
            self._channels[id(delivery)] = ChannelQueue(delivery, queue, self._lock, threads)

    def submit(
        self, delivery: DeliveryPipeline, priority: Priority, ids: Sequence[UUID], batch: DeliveryBatch | None = None
    ) -> None:
        """Queue message ids for delivery, after waiting briefly if the queue for their priority is full.

        Waiting keeps this process from fetching work that other workers could start sooner. If the queue stays full,
        ``is_overfilled()`` tells the caller to fetch no more. ``batch`` receives one outcome for each id.
        """
        with self._lock:
            channel = self._get_channel(delivery)
            channel.wait_for_room(priority, self._timeout_seconds, lambda: self._stopping)
            messages = _make_messages(delivery, priority, ids, batch, _choose_first_group(channel))
            is_queued = self._queue_messages(channel, messages)
        if not is_queued:
            self._refuse_messages(delivery, messages)

    def submit_nowait(
        self, delivery: DeliveryPipeline, priority: Priority, ids: Sequence[UUID], batch: DeliveryBatch | None = None
    ) -> None:
        """Queue message ids for delivery without blocking, even if the queue is full.

        To keep the queue bounded, call this only after checking ``get_capacity()``.
        """
        with self._lock:
            group = _choose_first_group(self._get_channel(delivery))
        self._queue_or_refuse(delivery, _make_messages(delivery, priority, ids, batch, group))

    def get_capacity(self, delivery: DeliveryPipeline) -> dict[Priority, int]:
        """Return the number of additional ids that the channel can queue at each priority."""
        with self._lock:
            if self._stopping:
                return dict.fromkeys(Priority, 0)
            queue = self._get_channel(delivery).queue
            return {priority: queue.get_room(priority, time.monotonic()) for priority in Priority}

    def is_overfilled(self, delivery: DeliveryPipeline, priority: Priority) -> bool:
        """Return whether ``submit()`` has stopped waiting for room at this priority, and there still is none."""
        channel = self._channels.get(id(delivery))
        # The usual answer needs no lock. A positive one is checked again under it.
        if channel is None or priority not in channel.overfilled:
            return False
        with self._lock:
            if channel.has_room(priority):
                channel.overfilled.discard(priority)
            return priority in channel.overfilled

    def renew_queued_messages(self, delivery: DeliveryPipeline, min_wait_seconds: float = 0.0) -> None:
        """Keep the relay from republishing the messages that have been queued for at least ``min_wait_seconds``."""
        with self._lock:
            channel = self._channels.get(id(delivery))
            if channel is None:
                return
            messages = [*channel.queue, *channel.suspects.values()]
        queued_before = time.monotonic() - min_wait_seconds
        ids = [message.id for message in messages if message.queued_at <= queued_before]
        if ids:
            with delivery.database.connection() as connection:
                relay_queries.renew_published(connection, delivery.channel.outbox, ids)

    def return_queued_messages(self, delivery: DeliveryPipeline, batch: DeliveryBatch) -> None:
        """Return the batch's queued messages to the relay for republishing, and close the batch to new messages.

        The batch then finishes as soon as the deliveries that are already running have finished.
        """
        batch.takes_successors = False
        with self._lock:
            channel = self._get_channel(delivery)
            rest = channel.queue.remove(lambda each: each.batch is batch)
            channel.not_full.notify_all()
        if rest:
            # The caller occupies a Celery worker's slot, which a database outage must not keep.
            thread = threading.Thread(
                target=self._refuse_messages, args=(delivery, rest), name="unpublish", daemon=True
            )
            try:
                thread.start()
            except RuntimeError:
                # The system refused a thread, and the batch cannot finish without these outcomes.
                self._refuse_messages(delivery, rest)
                return
            if not delivery.database.is_stalled:
                thread.join(_RETURN_WAIT_SECONDS)

    def detach_waiting_messages(self, delivery: DeliveryPipeline, batch: DeliveryBatch) -> None:
        """Report the batch's messages that wait for a limit as deferred. They stay queued, and are sent later."""
        with self._lock:
            for message in self._get_channel(delivery).queue.list_limited(time.monotonic()):
                if message.batch is batch:
                    _report_deferred([message], "limit_reached")
                    # The batch counts outcomes, so a second one could finish it while other messages are running.
                    message.batch = None

    def list_claims(self, delivery: DeliveryPipeline) -> list[Claim]:
        """Return the claims of the channel's messages that threads are still sending or recording."""
        messages = [worker.message for worker in self._workers.copy() if worker.channel.pipeline is delivery]
        return [message.job.claim for message in messages if message and isinstance(message.job.claim, Claim)]

    def describe_activity(self) -> str | None:
        """Return a short status text for the heartbeat, such as ``idle``, or None if a thread is hung."""
        now = time.monotonic()
        busy_seconds = [now - since for since in self._schedule.started_at.copy().values()]
        if max(busy_seconds, default=0) > self._hangs_after_seconds:
            return None
        if not busy_seconds:
            return "idle"
        return f"delivering {len(busy_seconds)} at once"

    def is_failing(self, within_seconds: float, *, include_outages: bool = True) -> bool:
        """Return whether any channel's latest delivery raised an exception in the last ``within_seconds`` seconds."""
        failures = filter(None, (channel.failure for channel in self._channels.copy().values()))
        return any(
            time.monotonic() - failure.at < within_seconds
            for failure in failures
            if include_outages or not failure.is_outage
        )

    def shutdown(self) -> None:
        """Stop starting new deliveries, and mark the queued messages for the relay to publish again."""
        with self._lock:
            self._stopping = True
            channels = list(self._channels.values())
        # End these waits first, because returning the queued messages can block on the database.
        for channel in channels:
            if throttled_calls := channel.pipeline.dispatch.throttled_calls:
                throttled_calls.shutdown()
        for channel in channels:
            with self._lock:
                rest = [*channel.queue.remove(lambda _: True), *channel.suspects.values()]
                channel.suspects.clear()
                while channel.idle_threads:
                    channel.wake_idle_thread()
                channel.not_full.notify_all()
            self._refuse_messages(channel.pipeline, rest)

    def wait_for_deliveries(self) -> None:
        """Wait until all messages in flight are sent and recorded. Call ``shutdown()`` first."""
        for thread in self._workers.copy().values():
            thread.join()
        for channel in self._channels.copy().values():
            channel.pipeline.writer.wait_for_postponed_writes()

    def _get_channel(self, pipeline: DeliveryPipeline) -> ChannelQueue:
        """Return the pipeline's channel, and create it on first use. The caller must hold the lock."""
        channel = self._channels.get(id(pipeline))
        if channel is None:
            queue = MessageQueue(QUEUED_PER_THREAD * self._number, _MAX_WAIT_SECONDS)
            channel = ChannelQueue(pipeline, queue, self._lock, self._count_threads(pipeline))
            self._channels[id(pipeline)] = channel
        return channel

    def _wake_thread(self, channel: ChannelQueue) -> None:
        """Wake or start one thread if a message could otherwise be overlooked. The caller must hold the lock."""
        if self._stopping or not channel.needs_thread():
            return
        if channel.idle_threads:
            channel.wake_idle_thread()
        # A thread that is already on its way continues the chain.
        elif not channel.waking_count and channel.thread_count < channel.max_threads:
            self._start_thread(channel)

    def _start_thread(self, channel: ChannelQueue) -> bool:
        """Start a thread, or return False if the system refuses. The caller must hold the lock."""
        worker = _Worker(channel, threading.Condition(self._lock))
        name = f"sender {next(self._thread_numbers)}"
        thread = threading.Thread(target=self._run_worker_loop, args=(worker,), name=name, daemon=True)
        try:
            thread.start()
        except (RuntimeError, MemoryError):
            # The running threads carry on, and the next call of _wake_thread() tries again.
            if time.monotonic() >= self._start_error_logged_at + _START_ERROR_LOG_SECONDS:
                self._start_error_logged_at = time.monotonic()
                extra = {"channel": channel.pipeline.channel.outbox.name, "threads": channel.thread_count}
                _log.error("thread_start_failed", extra=extra)
            return False
        # The new thread begins by taking the lock, so it cannot act before it is counted.
        self._workers[worker] = thread
        channel.thread_count += 1
        channel.waking_count += 1
        return True

    def _count_threads(self, pipeline: DeliveryPipeline) -> int:
        limiter = pipeline.dispatch.limiter
        # In a prefork child, the application's functions do not expect to run concurrently.
        if self._number == 1 or not limiter.total_threads:
            return self._number
        # The spare thread sorts new messages into limit groups while every provider is busy.
        return limiter.total_threads + 1

    def _run_worker_loop(self, worker: _Worker) -> None:
        channel = worker.channel
        with self._lock:
            channel.waking_count -= 1
        while True:
            # A reserved message may already be claimed, so it is delivered even during a shutdown.
            message = worker.next_message
            if message is None:
                message = self._wait_for_message(worker)
            if message is None:
                _close_django_connections()
                return
            # The thread is already counted as busy. Replacing a dict value needs no lock.
            self._schedule.started_at[worker] = time.monotonic()
            worker.message, worker.next_message = message, None
            try:
                if message.group is UNKNOWN_GROUP:
                    self._assign_groups(channel, message)
                elif self._reserve_slot(message, worker) and self._reserve_host(message, worker):
                    self._deliver_message(message, worker)
                while worker.overflow:
                    self._park_messages(channel, *worker.overflow.pop())
            except Exception as error:  # noqa: BLE001 - the thread must go on to the next message
                _log.error("worker_thread_failed", extra=describe_exception(error))
            # The claimed row may be large or hold secrets, so an idle thread must not keep it.
            worker.message = message = None

    def _deliver_message(self, message: QueuedMessage, worker: _Worker) -> None:
        """Run a message's job, queue the follow-up work, and report the outcome to the message's batch."""
        pipeline, job = message.pipeline, message.job
        fallback = Outcome("unknown", "not_recorded")
        failure = None
        # An isolated delivery ends in _wait_for_message(), which a thread with a next message would skip.
        if not job.is_isolated:
            job.reserve_next_job = partial(self._reserve_next_job, worker)
        try:
            pipeline.run_job(job)
            if job.needs_isolation and self._queue_for_isolation(worker.channel, message):
                # The batch gets its outcome from the isolated delivery.
                return
            if job.earlier:
                # The batch gets its outcome from the next try.
                self._give_turn(worker, message, job.earlier)
                return
            if job.is_postponed:
                fallback = Outcome("deferred", "locked")
            self._queue_follow_ups(message, worker)
        except DatabaseUnavailableError as error:
            # The message is not lost: its row remains, and the relay republishes it.
            _log.warning("delivery_deferred", extra={"message_id": str(job.id), "error": get_error_class_name(error)})
            fallback = Outcome("deferred", "database_unavailable")
            failure = Failure(time.monotonic(), is_outage=True)
        except Exception as error:  # noqa: BLE001 - the batch must get an outcome
            _log.error("worker_thread_failed", extra=describe_exception(error))
            fallback = Outcome("unknown", "internal_error")
            failure = Failure(time.monotonic(), is_outage=False)
        finally:
            if job.slot:
                self._offer_slot(job.slot, worker)
        worker.channel.failure = failure
        # This comes after the successors have joined the batch, or it could finish without them.
        if message.batch:
            message.batch.record(job.id, job.outcome or fallback)

    def _wait_for_message(self, worker: _Worker) -> QueuedMessage | None:
        """Return the worker's next message, or remove the worker from the pool and return None."""
        channel, ends_at = worker.channel, time.monotonic() + _IDLE_SECONDS
        with self._lock:
            self._schedule.finish_delivery(worker)
            while not self._stopping:
                message = self._start_next_message(worker)
                if message:
                    # Other messages wake the next thread once they have a slot, or all would ask for the same one.
                    if message.group in {None, UNKNOWN_GROUP} or message.job.is_isolated:
                        self._wake_thread(channel)
                    return message
                if self._is_isolating_poison_messages():
                    # The schedule depends on the time and on other channels' threads, and notifies nobody.
                    channel.wait_while_idle(worker.wakeup, _ISOLATION_POLL_SECONDS)
                elif channel.needs_thread():
                    # A subqueue waits for a limit, and no other thread will wake in time to try it again.
                    channel.wait_until_ready(worker.wakeup)
                elif time.monotonic() < ends_at:
                    channel.wait_while_idle(worker.wakeup, ends_at - time.monotonic())
                elif channel.thread_count == 1:
                    # The last thread stays, because the system may refuse to start another.
                    channel.wait_while_idle(worker.wakeup, None)
                else:
                    break
            # The lock has been held since the queue was checked, so no submitter is counting on this thread.
            channel.thread_count -= 1
            del self._workers[worker]
        return None

    def _has_suspects(self) -> bool:
        return any(channel.suspects for channel in self._channels.values())

    def _is_isolating_poison_messages(self) -> bool:
        return self._schedule.is_isolation_active or self._has_suspects()

    def _start_next_message(self, worker: _Worker) -> QueuedMessage | None:
        channel, now = worker.channel, time.monotonic()
        if self._is_isolating_poison_messages():
            self._schedule.update_isolation_period(now, has_suspects=self._has_suspects())
        head = channel.queue.peek(now)
        if head and self._schedule.try_start_normal_delivery(worker, now, head.priority):
            channel.pop_message(head, now)
            return head
        if channel.suspects and self._schedule.try_start_isolated_delivery(worker, now):
            most_urgent = min(channel.suspects.values(), key=lambda suspect: suspect.priority)
            return channel.suspects.pop(most_urgent.id)
        return None

    def _reserve_next_job(self, worker: _Worker) -> DeliveryJob | None:
        """Give a worker its next message and return that message's job, if it can start now."""
        with self._lock:
            # Isolation waits for the busy threads to become idle, so they must stop taking messages this way.
            if self._stopping or self._is_isolating_poison_messages():
                return None
            now = time.monotonic()
            head = worker.channel.queue.peek(now, after=worker.message)
            # Looking up a limit group takes a query, which would delay recording the acceptance.
            if head is None or head.group is UNKNOWN_GROUP:
                return None
            worker.channel.pop_message(head, now)
        if not self._reserve_slot(head, worker):
            return None
        worker.next_message = head
        return head.job

    def _assign_groups(self, channel: ChannelQueue, message: QueuedMessage) -> None:
        """Look up the limit groups of a message and of those that are waiting behind it, and queue them again."""
        with self._lock:
            messages = [message, *channel.queue.remove_subqueue(message)]
        found = limit_groups.find_groups(message.pipeline, [each.id for each in messages])
        waiting = []
        for each in messages:
            each.group, each.job.providers, each.kind, each.account, is_parked = (
                found.get(each.id) or limit_groups.Placement()
            )
            if is_parked:
                _report_deferred([each], "provider_held")
            else:
                waiting.append(each)
        # This thread looks at the queue next, and continues the chain itself.
        self._queue_or_refuse(message.pipeline, waiting, wakes_thread=False)

    def _reserve_slot(self, message: QueuedMessage, worker: _Worker) -> bool:
        """Give a message a slot if its group needs one. Return False if it has to wait, and is back in the queue."""
        job, limiter = message.job, message.pipeline.dispatch.limiter
        # A message from _reserve_next_job() passes here a second time, and must not take a second slot.
        if job.slot or job.claim or message.group is None:
            return True
        try:
            if job.is_isolated:
                # Other deliveries were drained for this one, so a brief wait is better than losing its turn.
                job.slot = limiter.wait_for_reservation(message.group)
            else:
                job.slot = limiter.reserve_slot(message.group, message.priority, job.received_at)
        except BusyError as busy:
            self._put_back(message, busy, worker)
            return False
        except Exception as error:  # noqa: BLE001 - the previous message may still have to be recorded
            # The message meets its limits after the claim instead.
            _log.error("worker_thread_failed", extra=describe_exception(error))
        # Continue the chain. A thread that is reserving its next message was not woken, and is no part of it.
        if message is worker.message:
            with self._lock:
                self._wake_thread(worker.channel)
        return True

    def _reserve_host(self, message: QueuedMessage, worker: _Worker) -> bool:
        """Count the slot against its account's host. Return False if that is full, and the message is queued again.

        This may read the account's settings, so it comes after the next thread has been woken.
        """
        job, dispatch = message.job, message.pipeline.dispatch
        slot = job.slot
        if dispatch.accounts is None or slot is None or job.claim:
            return True
        try:
            host = dispatch.accounts.find_host(slot.provider, job.received_at)
            dispatch.limiter.assign_host(slot, host, job.received_at)
        except BusyError as busy:
            job.slot = None
            dispatch.limiter.release_slot(slot)
            self._offer_slot(slot, worker)
            self._put_back(message, busy, worker)
            return False
        return True

    def _put_back(self, message: QueuedMessage, busy: BusyError, worker: _Worker) -> None:
        """Let a message that has reached a limit wait in the queue."""
        channel = worker.channel
        # A message that is taken from a subqueue runs beside others, so a suspect must be isolated anew.
        message.job.is_isolated = False
        with self._lock:
            # shutdown() empties the queue only once, and may have done so while the limiter was being asked.
            is_stopping = self._stopping
            if not is_stopping:
                overflow = channel.queue.put_back(message, busy, time.monotonic())
                group = message.shared_group or message.group
                if overflow and group:
                    # Parking is a database write. It must not hold the lock, or delay recording an acceptance.
                    worker.overflow.append((overflow, group))
                # The subqueue now takes no room in the queue, and needs a thread to watch for its next try.
                # This thread looks at the queue next, unless it has a write to finish first.
                channel.not_full.notify_all()
                if overflow or message is not worker.message:
                    self._wake_thread(channel)
        if is_stopping:
            self._refuse_messages(message.pipeline, [message])

    def _offer_slot(self, freed: Slot, worker: _Worker) -> None:
        """Let waiting messages try a released slot, unless the thread's next message has taken its place."""
        taken = worker.next_message.job.slot if worker.next_message else None
        if not taken or taken.provider != freed.provider or taken.limits != freed.limits:
            with self._lock:
                worker.channel.queue.retry_now(freed)
                # A thread without a next message is about to look at the queue itself.
                if worker.next_message:
                    self._wake_thread(worker.channel)
        if not taken or taken.provider != freed.provider:
            worker.channel.pipeline.dispatch.hand_over_connection(freed)

    def _park_messages(self, channel: ChannelQueue, messages: Sequence[QueuedMessage], group: LimitGroup) -> None:
        priority = messages[0].priority
        with self._lock:
            channel.parking_counts[priority] += len(messages)
        try:
            limit_groups.park_behind_limit(channel.pipeline, [each.id for each in messages], group)
        finally:
            with self._lock:
                channel.parking_counts[priority] -= len(messages)
                channel.not_full.notify_all()
        _report_deferred(messages, "limit_reached")

    def _queue_for_isolation(self, channel: ChannelQueue, message: QueuedMessage) -> bool:
        """Queue a suspected poison message. Return False if it is already queued or the pool is shutting down."""
        with self._lock:
            if not self._stopping:
                suspect = replace(message, job=DeliveryJob(message.id, is_isolated=True))
                return channel.suspects.setdefault(message.id, suspect) is suspect
        message.pipeline.unpublish([message.id])
        return False

    def _give_turn(self, worker: _Worker, message: QueuedMessage, earlier: EarlierMessage) -> None:
        """Queue a message again behind an earlier one to the same recipient, which goes first in its subqueue."""
        queue = worker.channel.queue
        first, later, retry_at = self._reordering.plan(message, earlier)
        with self._lock:
            if not self._stopping and (first is None or _move_to_front(queue, first, later.batch)):
                queue.add_follower(later, earlier.id, retry_at)
                # This thread looks at the queue next, and continues the chain itself.
                return
        if first:
            message.pipeline.unpublish([first.id])
        self._refuse_messages(message.pipeline, [later])

    def _queue_follow_ups(self, finished: QueuedMessage, worker: _Worker) -> None:
        """Queue or release the messages that have been waiting for this one."""
        job = finished.job
        # A message that got no further than its claim may still be due, and its followers would keep giving it turns.
        if job.provider_called:
            with self._lock:
                # A thread without a next message is about to look at the queue itself.
                if worker.channel.queue.release_followers(finished) and worker.next_message:
                    self._wake_thread(worker.channel)
        if job.next_in_order:
            # An ordering key stays with one destination.
            group = finished.group if finished.pipeline.channel.outbox.has_destinations else None
            priority, id_ = job.next_in_order
            self._queue_successor(finished, priority, id_, group)
        for priority, id_ in job.resumed:
            self._queue_successor(finished, priority, id_)

    def _queue_successor(
        self, previous: QueuedMessage, priority: Priority, id_: UUID, group: LimitGroup | None = None
    ) -> None:
        """Queue a follow-up message, such as the next one with the same ordering key.

        If the batch is full or closed, the message is published as a new task or left for the relay instead.
        """
        pipeline, batch = previous.pipeline, previous.batch
        if batch is None or batch.add_successor(id_):
            # Queue it last, so that one busy ordering key cannot starve the others.
            self._queue_or_refuse(pipeline, _make_messages(pipeline, priority, [id_], batch, group))
            return
        is_published = pipeline.countdowns is not None and pipeline.countdowns.send(id_, priority, 0)
        if not is_published:
            pipeline.unpublish([id_])

    def _queue_or_refuse(
        self, pipeline: DeliveryPipeline, messages: Sequence[QueuedMessage], *, wakes_thread: bool = True
    ) -> None:
        with self._lock:
            is_queued = self._queue_messages(self._get_channel(pipeline), messages, wakes_thread=wakes_thread)
        if not is_queued:
            self._refuse_messages(pipeline, messages)

    def _queue_messages(
        self, channel: ChannelQueue, messages: Sequence[QueuedMessage], *, wakes_thread: bool = True
    ) -> bool:
        """Queue the messages. Return False if no thread would deliver them. The caller must hold the lock."""
        if self._stopping:
            return False
        if not channel.thread_count and not self._start_thread(channel):
            channel.failure = Failure(time.monotonic(), is_outage=False)
            return False
        channel.queue.add(messages)
        # Messages take no room in a subqueue that is at a limit.
        channel.not_full.notify_all()
        if wakes_thread:
            self._wake_thread(channel)
        return True

    def _refuse_messages(self, pipeline: DeliveryPipeline, messages: Sequence[QueuedMessage]) -> None:
        if messages:
            _report_deferred(messages, "shutdown" if self._stopping else "worker_busy")
            pipeline.unpublish([each.id for each in messages])
