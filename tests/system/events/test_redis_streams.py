"""The Redis Streams destination with specially configured servers, and with real service processes."""

from pathlib import Path

import pytest
import redis

from outbox_mail.embedded import RedisServer
from outbox_mail.errors import ErrorClass, ProviderError
from outbox_mail.events import cloudevents
from outbox_mail.outbox.deliver.provider import Deadline
from outbox_mail.testing.destinations import build_sample_event
from tests.support.fixtures.events import EventPipeline
from tests.support.stream_destination import is_connection_failure, open_stream_destination


def test_unknown_command_error_omits_event_data(tmp_path: Path) -> None:
    with (
        RedisServer(tmp_path / "old", settings={"rename-command XADD": '""'}) as old,
        open_stream_destination(old.url) as destination,
        pytest.raises(ProviderError, match="unknown command") as caught,
    ):
        destination.send(build_sample_event(), Deadline.after(20))

    assert caught.value.error_class is ErrorClass.OPERATOR
    assert "order" not in str(caught.value)


def test_disconnect_for_an_oversized_event_is_not_a_connection_failure(tmp_path: Path) -> None:
    with RedisServer(tmp_path / "small", settings={"proto-max-bulk-len": "1mb"}) as server:
        assert not is_connection_failure(server.url, f'"{"x" * 30_000_000}"')


def test_stream_preserves_entity_order(pipeline: EventPipeline, redis_url: str) -> None:
    pipeline.deployment.environment["STREAM_URL"] = redis_url
    pipeline.write_destinations(bus={"url": "env:STREAM_URL", "stream": "bus"})
    pipeline.deployment.start_relay()
    pipeline.deployment.start_worker()

    pipeline.emit(entities=20, each=5)

    with redis.Redis.from_url(redis_url) as client:
        pipeline.deployment.wait_until(lambda: client.xlen("bus") >= 100)
        events = [cloudevents.parse_cloudevent(fields[b"event"]) for _, fields in client.xrange("bus")]
    orders: dict[tuple[str, str], list[int]] = {}
    for event in events:
        orders.setdefault(event.entity, []).append(event.sequence)
    assert orders == {("order", str(number)): [1, 2, 3, 4, 5] for number in range(1, 21)}
