"""Relay and workers on machines of their own, as far as the network can tell; one of them loses it for a while."""

from __future__ import annotations

import os
import secrets
import shutil
import signal
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import psycopg
import pytest

from outbox_mail import enqueue_many
from outbox_mail.embedded.process import spawn
from outbox_mail.testing.deployment import Deployment
from outbox_mail.testing.waiting import until
from tests.support.proxy import Proxy

START_SECONDS = 90
MAILS = 300
THREADS = 4
pytestmark = pytest.mark.timeout(400)


class Network:
    """Network namespaces that reach one address of this machine, and nothing else. They end with their processes."""

    def __init__(self, folder: Path, running: ExitStack) -> None:
        self._folder, self._running = folder, running
        self._name = secrets.token_hex(3)
        self._prefix = f"10.77.{secrets.randbelow(256)}"
        self.address = f"{self._prefix}.1"
        self._count = 0

    def machine(self) -> tuple[str, list[str]]:
        """A new one: its link, and what a command is put behind to run there."""
        self._count += 1
        own, link = f"{self._prefix}.{self._count + 1}", f"ob{self._name}{self._count}"
        with (self._folder / f"{link}.log").open("wb") as log:
            holder = spawn(
                [str(shutil.which("unshare")), "--net", "sleep", "3600"], log=log, death_signal=signal.SIGKILL
            )
        self._running.callback(holder.wait)
        self._running.callback(holder.kill)
        there = Path(f"/proc/{holder.pid}/ns/net")
        until(lambda: there.readlink() != Path("/proc/self/ns/net").readlink(), 30, "the namespace")
        enter = [str(shutil.which("nsenter")), f"--target={holder.pid}", "--net"]
        ip("link", "add", link, "type", "veth", "peer", "name", "eth0", "netns", str(holder.pid))
        # A connection that was cut off keeps its namespace, and with it the link, for minutes.
        self._running.callback(subprocess.run, ["ip", "link", "delete", link], capture_output=True, check=False)
        ip("address", "add", f"{self.address}/32", "dev", link)
        ip("link", "set", link, "up")
        ip("route", "add", f"{own}/32", "dev", link)
        ip("address", "add", f"{own}/32", "dev", "eth0", within=enter)
        ip("link", "set", "lo", "up", within=enter)
        ip("link", "set", "eth0", "up", within=enter)
        ip("route", "add", f"{self.address}/32", "dev", "eth0", within=enter)
        return link, enter


def ip(*arguments: str, within: list[str] | None = None) -> None:
    subprocess.run([*(within or ()), "ip", *arguments], check=True, capture_output=True, timeout=60)


def may_divide_the_network() -> bool:
    if os.geteuid() != 0 or not all(map(shutil.which, ("unshare", "nsenter", "ip"))):
        return False
    tried = subprocess.run(["unshare", "--net", "ip", "link", "set", "lo", "up"], capture_output=True, check=False)
    return tried.returncode == 0


@pytest.fixture
def network(tmp_path: Path) -> Iterator[Network]:
    if not may_divide_the_network():
        pytest.skip("needs root, iproute2 and the right to make network namespaces")
    with ExitStack() as running:
        yield Network(tmp_path, running)


def test_a_worker_that_loses_its_network_leaves_nothing_undone(deployment: Deployment, network: Network) -> None:
    machines = [network.machine() for _ in range(3)]
    names = ("OUTBOX_MAIL_DATABASE_URL", "OUTBOX_MAIL_BROKER_URL", "OUTBOX_MAIL_PROVIDER_URL")
    with ExitStack() as proxies:
        for name in names:
            proxy = proxies.enter_context(Proxy(deployment.environment[name], network.address))
            deployment.environment[name] = proxy.url
        deployment.environment |= {"OUTBOX_MAIL_LEASE_SECONDS": "8", "OUTBOX_MAIL_SEND_DEADLINE_SECONDS": "5"}
        deployment.sink.behaviour.latency_seconds = 0.05
        with psycopg.connect(deployment.database_url, autocommit=True) as connection:
            enqueue_many(
                connection, [{"to": "a@example.com", "template": "HELLO", "parameters": {"name": "x"}}] * MAILS
            )
        (_, relays), (lost, first), (_, second) = machines
        replace(deployment, within=relays).relay()
        for place in (first, second):
            replace(deployment, within=place).worker()
        replace(deployment, within=second).beat(OUTBOX_MAIL_REAP_INTERVAL_SECONDS="1")
        deployment.until(lambda: len(workers(deployment)) == 2 and len(deployment.sink.accepted) > 20, START_SECONDS)

        ip("link", "set", lost, "down")
        deployment.until(lambda: deployment.statuses().get("SENT", 0) >= MAILS - 2 * THREADS, START_SECONDS)
        ip("link", "set", lost, "up")
        deployment.until(deployment.all_sent(MAILS), START_SECONDS)

    ledger = deployment.ledger()
    assert (ledger.lost, ledger.sent_but_not_accepted, ledger.accepted_but_not_sent) == (0, 0, 0)
    assert ledger.copies <= THREADS


def workers(deployment: Deployment) -> list[tuple[int]]:
    return deployment.query("SELECT pid FROM outbox_processes WHERE kind = 'worker'")
