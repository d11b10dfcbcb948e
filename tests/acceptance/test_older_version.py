"""While a team upgrades, programs of 0.1.0 and today's share tables and Redis: nothing is lost, nothing goes twice."""

from __future__ import annotations

import json
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from email import message_from_bytes, policy
from pathlib import Path
from typing import Any

import psycopg
import pytest

from outbox_mail import enqueue_many
from outbox_mail.testing.deployment import Deployment
from outbox_mail.testing.sink import Accepted, Fault, Sink, Step, Way

RATE = 100
FOR_EVER = {"OUTBOX_MAIL_REPUBLISH_SECONDS": "600"}
"""An id that the other version's worker does not understand is not published again within a test: the test fails."""

PRODUCER = """
import sys
from datetime import UTC, datetime, timedelta
from pathlib import Path

import psycopg

import outbox_mail
from outbox_mail import Attachment, Priority, enqueue, enqueue_many

source, url, file, count = sys.argv[1:]
assert Path(outbox_mail.__file__).is_relative_to(source), outbox_mail.__file__
with psycopg.connect(url) as connection:
    print(enqueue(
        connection,
        to=("Ayşe Yılmaz", "ayse@example.com"),
        cc="cc@example.com",
        bcc=["bcc@example.com"],
        template="HELLO",
        parameters={"name": "Ayşe"},
        locale="tr",
        sender="Shop <shop@example.com>",
        reply_to="help@example.com",
        headers={"X-Shop": "7"},
        attachments=[Attachment.ref(filename="sales.csv", storage_ref=Path(file).as_uri())],
        priority=Priority.HIGH,
        send_at=datetime.now(UTC) + timedelta(seconds=1),
        expires_at=datetime.now(UTC) + timedelta(hours=1),
        idempotency_key="order-7",
        ordering_key="customer-1",
        tags=["orders"],
        entity=("order", 7),
    ))
    plain = {"to": "ben@example.com", "template": "HELLO"}
    enqueue_many(connection, [plain | {"parameters": {"name": f"{n}"}, "ordering_key": "customer-1"} for n in range(2)])
    enqueue_many(connection, [plain | {"parameters": {"name": "all"}}] * int(count))
"""

SHELL = """
import contextlib, io, json, sys

from outbox_mail.cli.main import run

for line in sys.stdin:
    sys.argv = ["outbox-mail", *json.loads(line)]
    said = io.TextIOWrapper(io.BytesIO(), "utf-8", write_through=True)
    code = 0
    with contextlib.redirect_stdout(said):
        try:
            run()
        except SystemExit as end:
            code = end.code or 0
    print(json.dumps({"code": code, "said": json.loads(said.buffer.getvalue())}), flush=True)
"""
"""Runs the commands that it reads, each a line of JSON: one process for all of them takes a tenth of the time."""


@pytest.fixture
def older(deployment: Deployment, released: Path, tmp_path: Path) -> Iterator[Deployment]:
    """The processes of 0.1.0, on the tables and the Redis of ``deployment``."""
    folder = tmp_path / "older"
    folder.mkdir()
    deployment.environment |= FOR_EVER | {"OUTBOX_MAIL_ATTACHMENT_STORES": tmp_path.as_uri()}
    environment = deployment.environment | {"PYTHONPATH": str(released)}
    made = Deployment(released, folder, environment, deployment.database_url, deployment.sink)
    yield made
    made.end()


def worker(of: Deployment, **environment: str) -> subprocess.Popen[bytes]:
    """As the documentation of 0.1.0 starts it."""
    return of.start("celery", "-A", "tasks", "worker", **environment)


def produce(by: Deployment, folder: Path, count: int) -> str:
    """Write ``count`` mails and three in order, the first of them with all that ``enqueue`` takes; returns its id."""
    file = folder / "sales.csv"
    file.write_text("Mug,2\n")
    script = [sys.executable, "-c", PRODUCER, by.root, by.database_url, file, str(count)]
    return subprocess.run(
        script, cwd=by.root, env=by.environment, capture_output=True, text=True, check=True
    ).stdout.strip()


def parked(deployment: Deployment) -> int:
    [(count,)] = deployment.query("SELECT count(*) FROM email_messages WHERE hold_id > 0")
    return int(count)


def all_as_written(accepted: Sequence[Accepted], id_: str) -> None:
    """Check that what ``produce`` wrote twice came once each, in order, and that mail whole."""
    assert [found for found, count in Counter(mail.message_id for mail in accepted).items() if count > 1] == []
    mails = [message_from_bytes(mail.data, policy=policy.default) for mail in accepted]
    subjects = [mail["Subject"] for mail in mails if mail["Subject"] != "Hello all"]
    assert subjects == ["Hello Ayşe", "Hello 0", "Hello 1", "Hello 0", "Hello 1"]
    first = [str(mail["Subject"]) for mail in mails].index("Hello Ayşe")
    assert accepted[first].message_id.startswith(f"<{id_.replace('-', '')}@")
    assert sorted(accepted[first].recipients) == ["ayse@example.com", "bcc@example.com", "cc@example.com"]
    wanted = {"From": "Shop <shop@example.com>", "Reply-To": "help@example.com", "X-Shop": "7"}
    assert {name: str(mails[first][name]) for name in wanted} == wanted
    assert [part.get_content() for part in mails[first].iter_attachments()] == ["Mug,2\n"]


@pytest.mark.parametrize("back", [False, True], ids=["there", "and back"])
def test_an_upgrade_while_the_provider_is_down_loses_and_doubles_nothing(
    deployment: Deployment, older: Deployment, tmp_path: Path, back: bool
) -> None:
    first, second = (deployment, older) if back else (older, deployment)
    deployment.sink.behaviour.faults = [Fault(Step.CONNECT, Way.REPLY_AND_CLOSE, b"421 4.3.2 down\r\n", times=None)]
    id_ = produce(first, tmp_path, 20)
    leaving = [first.relay(), worker(first)]
    deployment.until(lambda: parked(deployment) >= 15)

    first.end()
    assert [process.returncode for process in leaving] == [0, 0]
    assert produce(second, tmp_path, 20) == id_, "one idempotency key is one mail"
    second.relay()
    worker(second)
    tried = deployment.sink.connections
    deployment.until(lambda: parked(deployment) >= 35 and deployment.sink.connections > tried)
    deployment.sink.behaviour.faults = []
    deployment.until(deployment.all_sent(45))
    all_as_written(deployment.sink.accepted, id_)


@pytest.mark.parametrize("older_relay", [True, False], ids=["a relay of 0.1.0", "today's relay"])
def test_a_producer_wakes_the_relay_of_the_other_version(
    deployment: Deployment, older: Deployment, tmp_path: Path, older_relay: bool
) -> None:
    relay_of, producer = (older, deployment) if older_relay else (deployment, older)
    relay_of.relay(OUTBOX_MAIL_RELAY_POLL_SECONDS="600", OUTBOX_MAIL_HEALTH_STALE_SECONDS="1800")
    deployment.until(lambda: deployment.query("SELECT FROM outbox_relay_state WHERE asleep"))

    produce(producer, tmp_path, 1)
    deployment.until(lambda: deployment.query("SELECT FROM email_messages WHERE published_at IS NOT NULL"))


def test_both_versions_side_by_side_share_the_work_and_a_limit(
    deployment: Deployment, older: Deployment, tmp_path: Path
) -> None:
    file = tmp_path / "providers.toml"
    file.write_text(f'[providers.shop]\nurl_variable = "SHOP_URL"\nrate_per_second = {RATE}\n')
    with Sink() as other:
        for version, sink in ((older, deployment.sink), (deployment, other)):
            del version.environment["OUTBOX_MAIL_PROVIDER_URL"]
            version.environment |= {"OUTBOX_MAIL_PROVIDERS": str(file), "SHOP_URL": sink.url}
            version.relay()
            worker(version)
        # Today's start much faster, and would leave the older ones nothing.
        deployment.until(lambda: deployment.query("SELECT count(*) FROM outbox_processes") == [(4,)])
        # At once: in the time that a program needs to start, all of the other's mail may go.
        with ThreadPoolExecutor() as producers:
            id_, same = producers.map(lambda by: produce(by, tmp_path, 200), (older, deployment))
        assert id_ == same
        deployment.until(lambda: min(len(deployment.sink.accepted), len(other.accepted)) >= 10)
        # What its relay and worker have in hand is the others' to send.
        older.end()
        deployment.until(deployment.all_sent(405))
        accepted = sorted([*deployment.sink.accepted, *other.accepted], key=lambda mail: mail.accepted_at)

    all_as_written(accepted, id_)
    ahead = [count - RATE * 1.05 * (mail.accepted_at - accepted[0].accepted_at) for count, mail in enumerate(accepted)]
    assert max(ahead) <= 0.05 * RATE + 8
    assert deployment.query("SELECT max(attempt_count), count(error_code) FROM email_messages") == [(0, 0)]


def lost_keys(then: Any, now: Any, at: str = "") -> set[str]:
    """Where ``now`` lacks a key that ``then`` has; of a list the first element speaks for all."""
    if isinstance(then, dict) and isinstance(now, dict):
        deeper = [lost_keys(value, now[key], f"{at}.{key}") for key, value in then.items() if key in now]
        return {f"{at}.{key}" for key in then.keys() - now.keys()}.union(*deeper)
    if isinstance(then, list) and isinstance(now, list):
        return lost_keys(then[0], now[0], f"{at}[]") if then and now else set()
    return set()


def test_the_commands_of_both_versions_work_on_one_outbox(deployment: Deployment, older: Deployment) -> None:
    later = datetime.now(UTC) + timedelta(days=1)
    mail: Any = {"template": "HELLO", "parameters": {"name": "x"}, "tags": ["shop"]}
    refused = [mail | {"to": "refused@example.com"}] * 2
    with psycopg.connect(deployment.database_url, autocommit=True) as connection:
        ids = enqueue_many(connection, [*refused, *[mail | {"to": "ayse@example.com", "send_at": later}] * 2])
    bad, other_bad, waiting, other_waiting = map(str, ids)
    deployment.relay()
    worker(deployment)
    deployment.until(lambda: deployment.statuses() == {"FAILED": 2, "PENDING": 2})
    shells = [
        subprocess.Popen(
            [sys.executable, "-c", SHELL],
            cwd=of.folder,
            env=of.environment | {"PYTHONPATH": str(of.root)},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        for of in (older, deployment)
    ]

    def both(*pairs: tuple[Sequence[str], Sequence[str]]) -> None:
        """Give one to 0.1.0 and the other to today's: they end alike, and no key of the older answer is missing."""
        for pair in pairs:
            for shell, words in zip(shells, pair, strict=True):
                print(json.dumps([*words, "--json"]), file=shell.stdin, flush=True)
            then, now = (json.loads(shell.stdout.readline()) for shell in shells)
            assert then["code"] == now["code"], (pair, then, now)
            assert not (lost := lost_keys(then, now)), (pair, lost)

    asked = "status", "list", f"show {bad} --parameters", "providers", "health relay worker", "health beat", "doctor"
    both(*((words.split(), words.split()) for words in asked))
    why = "--reason", "test", "--yes"
    both(
        (["pause", "template", "HELLO", *why[:2]], ["pause", "tag", "shop", *why[:2]]),
        (["cancel", waiting, *why], ["cancel", other_waiting, *why]),
        (["requeue", other_waiting, *why], ["requeue", waiting, *why]),
    )
    # A requeue keeps send_at, which 0.1.0 did not.
    deployment.query("UPDATE email_messages SET due_at = now() WHERE status = 'PENDING' RETURNING id")
    deployment.until(lambda: parked(deployment) == 2)
    both((["resume", "tag", "shop"], ["resume", "template", "HELLO"]))
    deployment.until(lambda: deployment.statuses() == {"FAILED": 2, "SENT": 2})
    both(
        (["discard", bad, *why], ["discard", other_bad, *why]),
        (["erase", other_bad, "--yes"], ["erase", bad, "--yes"]),
    )
    assert deployment.statuses() == {"SENT": 2}
    for shell in shells:
        shell.communicate()
