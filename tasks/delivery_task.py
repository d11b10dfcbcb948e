"""The body of the delivery tasks, which passes ids to this process's thread pool and reports the outcomes."""

import logging
import math
import time
from typing import Any, Final
from uuid import UUID

from outbox_mail.constants import EVENT_QUEUES, QUEUES, Priority
from outbox_mail.outbox.deliver.batch import DeliveryBatch
from outbox_mail.outbox.deliver.batch_filler import BatchFiller
from outbox_mail.outbox.deliver.delivery import DeliveryPipeline

from . import process
from .celery_compat import release_prefetch_slot
from .results import finish_task

_log = logging.getLogger(__name__)

_MAX_IDS: Final = 10_000
"""The maximum number of message ids accepted in one task. A relay never publishes more than this."""
_PRIORITIES: Final = {queue: priority for queues in (QUEUES, EVENT_QUEUES) for priority, queue in queues.items()}
_POLL_SECONDS: Final = 2.0
"""The interval at which a waiting task checks whether it should end early."""
_BLOCKING_POLL_SECONDS: Final = 0.01
"""The polling interval in a prefork or solo pool, where a task must not wait for a rate limit."""
_TIME_SLICE_SECONDS: Final = 5.0
"""The time for which a task starts deliveries in a prefork or solo pool, where it occupies a whole process."""


def deliver_messages(task: Any, ids: Any, *, max_wait_seconds: float = math.inf) -> dict[str, Any]:
    """Deliver the messages of a running task, and report their outcomes.

    Sends that are still in flight ``max_wait_seconds`` after the task's time slice continue without the task.
    """
    components = process.get_components()
    delivery = components.get_delivery(task.name)
    if delivery is None:
        return defer_messages(ids, "not_configured")
    parsed = _parse_ids(ids)
    batch = DeliveryBatch(parsed)
    if parsed:
        pool, priority = components.thread_pool, _get_priority(task.request)
        pool.queues.submit(delivery, priority, parsed, batch)
        filler = None
        if delivery is components.mail and len(parsed) < process.child_email_threads:
            filler = BatchFiller(pool, delivery, priority, parsed, threads=process.child_email_threads)
        # If the task were acknowledged earlier, Celery would fetch tasks faster than the threads deliver them.
        # If it were acknowledged later, slow sends would occupy every prefetch slot.
        released = release_prefetch_slot()
        _wait_for_outcomes(delivery, batch, filler, max_wait_seconds, blocks_other_tasks=not released)
    return _report_outcomes(batch, ids, parsed)


def defer_messages(ids: Any, code: str) -> dict[str, Any]:
    """Report a task's messages as deferred. The relay republishes them later."""
    parsed = _parse_ids(ids)
    batch = DeliveryBatch(parsed)
    batch.defer(parsed, code)
    return _report_outcomes(batch, ids, parsed)


def _report_outcomes(batch: DeliveryBatch, ids: Any, parsed: list[UUID]) -> dict[str, Any]:
    received = len(ids) if isinstance(ids, list) else 1
    summary = batch.summarize()
    if received > len(parsed):
        summary = {"dropped": received - len(parsed), **summary}
    return finish_task(summary)


def _wait_for_outcomes(
    delivery: DeliveryPipeline,
    batch: DeliveryBatch,
    filler: BatchFiller | None,
    max_wait_seconds: float,
    *,
    blocks_other_tasks: bool,
) -> None:
    pool, started_at = process.get_components().thread_pool, time.monotonic()
    poll_seconds = _BLOCKING_POLL_SECONDS if blocks_other_tasks else _POLL_SECONDS
    while not batch.wait(poll_seconds):
        if process.stopping.is_set():
            # Celery returns its countdown and prefetched tasks to the broker only after all running tasks have ended.
            # The process still waits for a slower send before it exits.
            batch.wait(_POLL_SECONDS)
            break
        if blocks_other_tasks:
            if delivery.database.is_stalled:
                pool.queues.return_queued_messages(delivery, batch)
                # The hard time limit of the next task could kill the process, and every unrecorded send would repeat.
                # While it waits here, a lock on one channel's table therefore stalls the other channel too.
                while process.has_time_limits and len(pool.list_claims(delivery)) > 1:
                    time.sleep(_BLOCKING_POLL_SECONDS)
                break
            if time.monotonic() - started_at > _TIME_SLICE_SECONDS + max_wait_seconds:
                break
            pool.queues.detach_waiting_messages(delivery, batch)
            if time.monotonic() - started_at > _TIME_SLICE_SECONDS:
                pool.queues.return_queued_messages(delivery, batch)
            elif filler:
                filler.fill(batch)
    batch.takes_successors = False


def _parse_ids(ids: Any) -> list[UUID]:
    parsed, problem = [], ""
    values = ids if isinstance(ids, list) else [ids]
    if len(values) > _MAX_IDS:
        problem = f"the task contains too many message ids ({len(values)}). Only the first {_MAX_IDS} are processed"
    for each in values[:_MAX_IDS]:
        try:
            parsed.append(UUID(each))
        except ValueError, TypeError, AttributeError:
            problem = f"ignored a message id of type {type(each).__name__} because it is not a valid UUID string"
    if problem:
        _log.error("task_refused", extra={"problem": problem})
    return parsed


def _get_priority(request: Any) -> Priority:
    match request.delivery_info:
        case {"routing_key": str() as queue}:
            return _PRIORITIES.get(queue, Priority.HIGH)
    return Priority.HIGH
