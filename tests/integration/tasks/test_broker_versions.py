"""Broker behaviour that differs between the supported versions of Celery, kombu and redis-py.

``tests/system/installation/test_minimum_versions.py`` runs these tests again with the oldest versions.
"""

import pytest
import redis
from kombu import Connection, Queue

from outbox_mail.config import broker_versions
from outbox_mail.constants import QUEUES, UPKEEP_QUEUE
from relay.transports import pipeline_publishes


def test_queues_are_consumed_in_priority_order(redis_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OUTBOX_MAIL_DATABASE_URL", "postgresql://x@127.0.0.1:1/x")
    names, received = [UPKEEP_QUEUE, *QUEUES.values()], []
    options = {"queue_order_strategy": "tasks.celery_compat:PriorityRoundRobin"}
    with Connection(redis_url, transport_options=options) as broker:
        for name in names:
            broker.Producer().publish(name, routing_key=name)
        queues = [Queue(name) for name in reversed(names)]
        with broker.Consumer(queues, callbacks=[lambda body, _: received.append(body)], no_ack=True):
            for _ in names:
                broker.drain_events(timeout=60)

    assert received == names


def test_pipelined_messages_are_sent_together_or_not_at_all(redis_url: str) -> None:
    with Connection(redis_url) as broker, redis.Redis.from_url(redis_url) as client:
        producer = broker.Producer()
        with pipeline_publishes(producer.channel):
            for number in range(3):
                producer.publish(number, routing_key="queue")
            assert client.llen("queue") == 0

        def publish_and_fail() -> None:
            with pipeline_publishes(producer.channel):
                producer.publish("discarded", routing_key="queue")
                raise ZeroDivisionError

        with pytest.raises(ZeroDivisionError):
            publish_and_fail()
        producer.publish(3, routing_key="queue")

        queue = Queue("queue")(producer.channel)
        assert [message.payload for message in iter(lambda: queue.get(no_ack=True), None)] == [0, 1, 2, 3]


@pytest.mark.parametrize(
    ("kombu_version", "redis_version", "is_rejected"),
    [("5.5.4", "8.0.0b1", True), ("5.6.2", "10.0.0", True), ("5.6.2", "7.4.0", False), ("5.10.0", "8.2.1", False)],
)
def test_only_the_faulty_combination_is_rejected(
    monkeypatch: pytest.MonkeyPatch, kombu_version: str, redis_version: str, is_rejected: bool
) -> None:
    monkeypatch.setattr(broker_versions, "version", {"kombu": kombu_version, "redis": redis_version}.get)

    assert bool(broker_versions.find_broker_version_problem()) is is_rejected
