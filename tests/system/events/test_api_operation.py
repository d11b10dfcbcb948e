"""A real worker's concurrency slots for an API destination with a long deadline."""

import redis

from outbox_mail import emit
from outbox_mail.events.outbox import EVENTS
from outbox_mail.testing.apis.server import Reply
from tests.support.api_destination_file import path
from tests.support.api_destinations import server

__all__ = ["path", "server"]


def test_long_deadline_does_not_lengthen_the_slot_lease(deployment, connection, redis_url, server, path) -> None:
    """A live worker renews its slots, so a dead one does not keep them for the 600 s of this deadline."""
    slot_seconds = []

    def respond(_request) -> Reply:
        with redis.Redis.from_url(redis_url) as client:
            slot_seconds.extend(client.ttl(key) for key in client.keys("*event_limit*sends*"))
        return Reply(200, {"id": "SO-1"})

    server.api.respond = respond
    deployment.environment["OUTBOX_MAIL_DESTINATIONS"] = str(path)
    deployment.start_relay()
    deployment.start_worker()
    emit(connection, "order.placed", {}, entity=("order", 1))

    deployment.wait_until(lambda: deployment.query(f"SELECT FROM {EVENTS.table} WHERE status = 'SENT'"))

    assert 0 < max(slot_seconds) < 60
