"""A worker reconnects to the broker."""

from pathlib import Path

import psycopg

from outbox_mail import enqueue
from outbox_mail.embedded import RedisServer
from tests.support.deployment import Deployment


def test_worker_consumes_again_after_redis_outages(
    deployment: Deployment, connection: psycopg.Connection, tmp_path: Path
) -> None:
    def deliver_next_email() -> None:
        count = len(deployment.sink.accepted)
        enqueue(connection, to="a@example.com", template="HELLO", parameters={"name": "x"})
        deployment.wait_until(deployment.all_sent(count + 1))

    with RedisServer(tmp_path / "redis") as server:
        deployment.environment |= {"OUTBOX_MAIL_BROKER_URL": server.url, "OUTBOX_MAIL_RELAY_BACKOFF_MAX_SECONDS": "1"}
        relay, worker = deployment.start_relay(), deployment.start_worker()
        deliver_next_email()

        server.kill()
        deployment.wait_until(lambda: "Connection to broker lost" in deployment.log(worker))
        server.start()
        deliver_next_email()

        server.command("CLIENT", "KILL", "TYPE", "normal")
        deliver_next_email()

        assert relay.poll() is None
        assert worker.poll() is None
        deployment.end()
    assert deployment.build_delivery_report().copies == 0
