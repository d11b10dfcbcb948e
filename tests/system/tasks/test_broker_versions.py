"""Worker behaviour that differs between the supported versions of Celery, kombu and redis-py.

``tests/system/installation/test_minimum_versions.py`` runs these tests again with the oldest versions.
"""

import json
import os
from pathlib import Path

import psycopg
import pytest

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


@pytest.mark.parametrize(
    "command",
    [
        ["tasks.start"],
        ["celery", "-A", "tasks", "worker"],
        ["celery", "-A", "tests.support.host_app", "worker", "-Q", "mail.high"],
    ],
    ids=" ".join,
)
def test_worker_does_not_start_with_the_faulty_combination(
    deployment: Deployment, tmp_path: Path, command: list[str]
) -> None:
    packages = tmp_path / "packages"
    for name, version in {"kombu": "5.6.2", "redis": "8.2.1"}.items():
        (folder := packages / f"{name}-{version}.dist-info").mkdir(parents=True)
        (folder / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n")

    config = json.dumps({"broker_url": deployment.environment["OUTBOX_MAIL_BROKER_URL"]})

    worker = deployment.start(*command, PYTHONPATH=os.fspath(packages), HOST_CONFIG=config)

    assert worker.wait(90) == 1
    assert "pip install 'kombu[redis]==5.6.2'" in deployment.log(worker)
    assert "Traceback" not in deployment.log(worker)
