"""Decides what a worker does with a message whose claim found an earlier message to the same recipient.

If the earlier message is PENDING, it gets the later one's turn. Either way, the later one returns to the queue, where
it occupies no thread. It is tried again as soon as this process has sent the earlier one, or else after a short delay,
because another process may be sending it.
"""

from __future__ import annotations

import time
from dataclasses import replace
from typing import Final, NamedTuple
from uuid import UUID

from outbox_mail.outbox import recipient_order
from outbox_mail.outbox.deliver import lanes
from outbox_mail.outbox.deliver.job import DeliveryJob
from outbox_mail.outbox.deliver.message_queue import EarlierWait, QueuedMessage
from outbox_mail.outbox.recipient_order import MAX_WAIT_SECONDS, EarlierMessage

_FIRST_DELAY_SECONDS: Final = 0.05


class Reordering(NamedTuple):
    """The messages to queue in place of one that could not be claimed."""

    earlier: QueuedMessage | None
    """The message that gets the turn, or None if it is already being sent or cannot start."""
    later: QueuedMessage
    retry_at: float
    """The time at which to try the later message again."""


def plan_reordering(message: QueuedMessage, earlier: EarlierMessage) -> Reordering:
    """Reserve the earlier message if it is PENDING, and decide when to try ``message`` again."""
    now, passed_ids = time.monotonic(), message.job.passed_ids
    wait = message.earlier_wait
    if wait is None or wait.id != earlier.id:
        wait = EarlierWait(earlier.id, started_at=now)
    if earlier.sending_seconds is not None:
        # The claim ends this wait, by the database's clock.
        pulled, delay_seconds = None, _choose_delay_seconds(earlier.sending_seconds)
    else:
        pulled, delay_seconds = _reserve_message(message, earlier.id), _choose_delay_seconds(now - wait.started_at)
        # In the same lane, the earlier message can use any slot that the later one gets, so passing would gain nothing.
        can_use_turn = pulled is not None and pulled.lane == message.lane
        if not can_use_turn and now - wait.started_at >= MAX_WAIT_SECONDS:
            passed_ids, delay_seconds = (*passed_ids, earlier.id), 0.0
    job = DeliveryJob(message.id, providers=message.job.providers, passed_ids=passed_ids)
    return Reordering(pulled, replace(message, job=job, earlier_wait=wait), now + delay_seconds)


def _choose_delay_seconds(waited_seconds: float) -> float:
    """Return a delay that doubles the wait so far, so that a slow send costs few claims."""
    remaining_seconds = MAX_WAIT_SECONDS - waited_seconds
    if remaining_seconds < 0:
        return MAX_WAIT_SECONDS
    return min(max(waited_seconds, _FIRST_DELAY_SECONDS), remaining_seconds)


def _reserve_message(later: QueuedMessage, id_: UUID) -> QueuedMessage | None:
    """Return the earlier message with the later one's rank in the queue, or None if it is locked or paused."""
    pipeline = later.pipeline
    with pipeline.database.connection() as connection:
        if not recipient_order.reserve_earlier_message(connection, pipeline.channel.outbox, id_):
            return None
    placement = lanes.find_lane(pipeline, id_)
    if placement.is_parked:
        return None
    return QueuedMessage(
        pipeline,
        DeliveryJob(id_, providers=placement.providers),
        later.priority,
        batch=None,
        lane=placement.lane,
        queued_at=time.monotonic(),
        arrival=later.arrival,
        kind=placement.kind,
        account=placement.account,
        shared_lane=later.shared_lane if placement.lane == later.lane else None,
    )
