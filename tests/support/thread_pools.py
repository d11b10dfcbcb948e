"""Helpers for tests that run the real delivery thread pool."""

import threading
from typing import Any
from uuid import UUID

from outbox_mail.constants import Priority
from outbox_mail.outbox.deliver.batch import DeliveryBatch
from outbox_mail.outbox.deliver.delivery import DeliveryPipeline
from outbox_mail.outbox.deliver.provider import Deadline, SendResult
from outbox_mail.outbox.deliver.thread_pool import DeliveryThreadPool


class BlockingProvider:
    """Makes the sends of a provider block until the test releases them."""

    def __init__(self, provider: Any) -> None:
        self.asked: list[UUID] = []
        self.places = threading.Semaphore(0)
        self._send = provider.send
        provider.send = self.send

    def send(self, prepared: Any, _deadline: Deadline) -> SendResult:
        self.asked.append(prepared.id)
        assert self.places.acquire(timeout=60)
        result: SendResult = self._send(prepared, Deadline.after(60))
        return result


def submit_batch(
    pool: DeliveryThreadPool, delivery: DeliveryPipeline, *ids: UUID, priority: Priority = Priority.NORMAL
) -> DeliveryBatch:
    batch = DeliveryBatch(ids)
    pool.queues.submit(delivery, priority, ids, batch)
    return batch


def wait_for_summary(batch: DeliveryBatch) -> dict[str, Any]:
    assert batch.wait(60)
    return batch.summarize()
