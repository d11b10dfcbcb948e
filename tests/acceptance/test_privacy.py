"""Codes, addresses, passwords and keys stand nowhere but where the page on privacy says."""

from __future__ import annotations

import base64
import re
import threading
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import psycopg
import pytest
import redis
from opentelemetry import trace

from outbox_mail import enqueue
from outbox_mail.embedded import ports
from outbox_mail.mail.attachments.stores import Stores
from outbox_mail.mail.retention import retain_mail
from outbox_mail.mail.search.indexer import update_index
from outbox_mail.mail.secrets.keys import SETTING
from outbox_mail.outbox.signals import Signals
from outbox_mail.runtime.wiring import build_email_delivery
from outbox_mail.settings import load_settings
from outbox_mail.testing.deployment import Deployment

CODE, PERSON, PASSWORD = "code8c1f55", "7d20e9", "password5b77aa"
KEY = base64.b64encode(b"a key that has thirty-two bytes!").decode()
BODY = re.compile(r'"body": ?"([A-Za-z0-9+/=]+)"')


def test_nothing_stands_where_the_page_on_privacy_says_no(
    deployment: Deployment,
    connection: psycopg.Connection[Any],
    hello: Path,
    redis_url: str,
    root: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    (hello / "HELLO/template.toml").write_text('sensitive = ["name"]')
    worker, flower = ports.pick(), ports.pick()
    deployment.sink.behaviour.credentials = ("shop", PASSWORD)
    provider_url = deployment.sink.url.replace("//", f"//shop:{PASSWORD}@")
    deployment.environment |= {
        "OUTBOX_MAIL_PROVIDER_URL": provider_url,
        "OUTBOX_MAIL_LOG_LEVEL": "DEBUG",
        "OUTBOX_MAIL_WORKER_METRICS_PORT": str(worker),
        "FLOWER_UNAUTHENTICATED_API": "true",
        SETTING: f"a:{KEY}",
    }
    monkeypatch.setenv(SETTING, f"a:{KEY}")

    def ask(who: str) -> Any:
        to = f"{who}.{PERSON}@example.com"
        return enqueue(connection, to=to, template="HELLO", parameters={"name": CODE}, sensitive=["name"])

    settings = load_settings(
        database_url=deployment.database_url,
        provider_url=provider_url,
        templates=(str(hello),),
        parameter_keys=f"a:{KEY}",
    )
    spans = spans_of(monkeypatch)
    delivery = build_email_delivery(settings, Signals(), process="worker")
    delivery.deliver(ask("mehmet"))
    delivery.database.close()
    assert spans

    with listening(redis_url) as heard:
        deployment.start("celery", "-A", "tasks", "flower", f"--port={flower}", "--address=127.0.0.1")
        deployment.until(lambda: page(flower, "/api/tasks"))
        sent = [ask("ayse"), ask("greylisted"), ask("refused")]
        assert CODE not in whole(connection, "email_messages")
        deployment.relay()
        deployment.worker("-E")
        deployment.until(lambda: deployment.statuses() == {"SENT": 3, "FAILED": 1})
        deployment.until(lambda: str(sent[0]) in page(flower, "/api/tasks"))
        shown = page(flower, "/api/tasks") + page(flower, "/tasks") + page(flower, "/api/workers")
        measured = page(worker, "/metrics")
        processes = command_lines()
    assert sum(CODE.encode() in mail.data for mail in deployment.sink.accepted) == 3

    update_index(connection)
    places = {
        "`email_messages`, SENT": whole(connection, "email_messages", "WHERE status = 'SENT'"),
        "`email_messages`, FAILED": whole(connection, "email_messages", "WHERE status = 'FAILED'"),
        "`email_search`": whole(connection, "email_search"),
        "`email_attempts`, `error_message`, `outcomes`": whole(connection, "email_attempts"),
        "Redis, Celery, Flower": "\n".join(heard) + shown,
        "Logs, metrics, traces": "".join(map(deployment.log, deployment.children)) + measured + str(spans),
    }
    retain_mail(connection, Stores(()), Signals(), sent_days=0, failed_days=0, batch_size=100, archive=True)
    places["`email_messages_archive`, if you keep one"] = whole(connection, "email_messages_archive")

    said = table(root / "docs/explanation/privacy.md")
    for place, text in places.items():
        assert text, place
        assert CODE not in text, place
        assert (PERSON in text) <= (said[place]["Addresses"] != "no"), place
        assert PASSWORD not in text, place
        assert KEY not in text, place
    for marker in (CODE, PERSON, PASSWORD, KEY):
        assert marker not in processes


def whole(connection: psycopg.Connection[Any], table: str, which: str = "") -> str:
    """All columns of all rows."""
    return "\n".join(row for (row,) in connection.execute(f"SELECT t::text FROM {table} t {which}".encode()))


def command_lines() -> str:
    """Of all processes, as everybody on the machine sees them."""
    found = []
    for file in Path("/proc").glob("[0-9]*/cmdline"):
        with suppress(OSError):  # it has ended
            found.append(file.read_text(errors="replace"))
    return "\n".join(found)


def page(port: int, path: str) -> str:
    with suppress(OSError), urllib.request.urlopen(f"http://127.0.0.1:{port}{path}", timeout=10) as answer:
        return str(answer.read().decode())
    return ""


@contextmanager
def listening(url: str) -> Iterator[list[str]]:
    """All that anybody says to Redis, the bodies of Celery's messages decoded."""
    heard: list[str] = []
    with redis.Redis.from_url(url, socket_timeout=None) as client, client.monitor() as monitor:

        def listen() -> None:
            for said in monitor.listen():
                words = said["command"]
                heard.extend([words, *(base64.b64decode(body).decode() for body in BODY.findall(words))])
                if words == "ECHO over":
                    return

        thread = threading.Thread(target=listen, daemon=True)
        thread.start()
        yield heard
        client.echo("over")
        thread.join(30)


def spans_of(monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """What is traced in this process from now on."""
    begun: list[Any] = []

    class Tracer(trace.NoOpTracer):
        def start_as_current_span(self, *args: Any, **options: Any) -> Any:
            begun.append((args, options))
            return super().start_as_current_span(*args, **options)

    class Provider(trace.NoOpTracerProvider):
        def get_tracer(self, *_: Any, **__: Any) -> trace.Tracer:
            return Tracer()

    monkeypatch.setattr(trace, "get_tracer_provider", Provider)
    return begun


def table(file: Path) -> dict[str, dict[str, str]]:
    """The page's table: what it says of each place, by column."""
    lines = [line.strip("|").split("|") for line in file.read_text().splitlines() if line.startswith("| ")]
    names, *rows = [[cell.strip() for cell in line] for line in lines]
    return {row[0]: dict(zip(names, row, strict=True)) for row in rows}
