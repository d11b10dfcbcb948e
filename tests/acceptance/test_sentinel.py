"""Redis behind a Sentinel: when the master dies a replica takes its place, and mail goes on."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import urlsplit

import psycopg
import pytest
import redis

from outbox_mail import enqueue_many
from outbox_mail.embedded import RedisServer
from outbox_mail.embedded.binaries import find_redis
from outbox_mail.embedded.ports import LOOPBACK, pick
from outbox_mail.embedded.process import spawn
from outbox_mail.operations.doctor.broker import probe_broker
from outbox_mail.testing.deployment import Deployment
from outbox_mail.testing.waiting import until

pytestmark = pytest.mark.timeout(180)
MASTER = "mail-broker"
MAILS = 200
OWN_PASSWORD = "of-the-sentinels"


@contextmanager
def sentinel(folder: Path, master: RedisServer) -> Iterator[int]:
    """A Sentinel that watches ``master``; gives its port, when it knows of a replica."""
    port = pick()
    folder.mkdir()
    (folder / "sentinel.conf").write_text(
        f"""port {port}
bind 127.0.0.1
dir {folder}
sentinel monitor {MASTER} 127.0.0.1 {master.port} 1
sentinel auth-pass {MASTER} {urlsplit(master.url).password}
sentinel down-after-milliseconds {MASTER} 1000
sentinel failover-timeout {MASTER} 3000
requirepass {OWN_PASSWORD}
"""
    )
    with (folder / "log").open("wb") as log:
        process = spawn([find_redis(), folder / "sentinel.conf", "--sentinel"], log=log, death_signal=signal.SIGKILL)
    try:
        with redis.Redis(port=port, password=OWN_PASSWORD) as client:
            # It asks the master every ten seconds.
            until(lambda: knows_a_replica(client), 60, "a Sentinel that knows the replica", every_seconds=0.2)
        yield port
    finally:
        process.kill()
        process.wait()


def knows_a_replica(client: redis.Redis) -> bool:
    try:
        return bool(client.info("sentinel")["master0"]["slaves"])
    except redis.ConnectionError:
        return False


def enqueue_some(deployment: Deployment) -> None:
    with psycopg.connect(deployment.database_url) as connection:
        enqueue_many(connection, [{"to": "a@example.com", "template": "HELLO", "parameters": {"name": "x"}}] * MAILS)


def test_mail_goes_on_when_the_master_dies(deployment: Deployment, tmp_path: Path) -> None:
    with RedisServer(tmp_path / "master") as master:
        password = urlsplit(master.url).password or ""
        follows = {"replicaof": f"127.0.0.1 {master.port}", "masterauth": password}
        with RedisServer(tmp_path / "replica", settings=follows) as replica:
            # Clients and Sentinel have one password for whoever is the master.
            replica.command("CONFIG", "SET", "requirepass", password)
            with sentinel(tmp_path / "sentinel", master) as port:
                # Of two Sentinels one is away.
                url = ";".join(f"sentinel://:{password}@{LOOPBACK}:{each}/0" for each in (pick(), port))
                deployment.environment |= {
                    "OUTBOX_MAIL_BROKER_URL": url,
                    "OUTBOX_MAIL_BROKER_MASTER_NAME": MASTER,
                    "OUTBOX_MAIL_BROKER_SENTINEL_PASSWORD": OWN_PASSWORD,
                }
                assert probe_broker(url, 5, master_name=MASTER, sentinel_password=OWN_PASSWORD) == "noeviction"
                with pytest.raises(ValueError, match="no master named 'other'"):
                    probe_broker(url, 5, master_name="other", sentinel_password=OWN_PASSWORD)
                deployment.relay()
                deployment.worker()
                enqueue_some(deployment)
                deployment.until(deployment.all_sent(MAILS))

                master.kill()
                enqueue_some(deployment)

                deployment.until(deployment.all_sent(2 * MAILS), 90)
                assert probe_broker(url, 5, master_name=MASTER, sentinel_password=OWN_PASSWORD) == "noeviction"
                deployment.end()
    assert deployment.ledger().lost == 0
