"""The whole service on a stage: relay, workers and an SMTP sink as processes of their own, and the mail they send."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final, NamedTuple

import psycopg

from benchmarks.infrastructure import ROOT, Stage, end
from outbox_mail import MessageRequest, Priority
from outbox_mail.embedded.process import spawn
from outbox_mail.outbox.process_registry import count_worker_processes
from outbox_mail.testing.waiting import until

MAIL: Final = Path(__file__).parent / "mail"
"""The folder of the mail: a template, and parameters for it."""
TEMPLATE: Final = "ORDER"
PARAMETERS: Final[dict[str, Any]] = json.loads((MAIL / "parameters.json").read_text())

WORKER: Final = (str(Path(sys.executable).with_name("outbox-mail")), "worker")
PROCESSES: Final = 2
"""How many workers, as the deployment guide says: one for each core."""


def mail(address: str, priority: Priority = Priority.NORMAL) -> MessageRequest:
    """The mail, as enqueue wants it."""
    return {"to": address, "template": TEMPLATE, "parameters": PARAMETERS, "priority": priority}


class Journal:
    """What the sink accepted, read on from where the last look ended."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._place = 0
        self.count = 0
        """Mails seen so far."""

    def accepted(self) -> dict[str, float]:
        """The mails accepted since the last look: first recipient → when, in seconds since the epoch."""
        return {line["recipients"][0]: line["accepted_at"] for line in self.lines()}

    def lines(self) -> list[dict[str, Any]]:
        """What the sink wrote since the last look."""
        return [json.loads(line) for line in self._read().splitlines()]

    def look(self) -> int:
        """How many mails by now."""
        self._read()
        return self.count

    def _read(self) -> bytes:
        with self._path.open("rb") as file:
            file.seek(self._place)
            whole = file.read()
        whole = whole[: whole.rfind(b"\n") + 1]
        self._place += len(whole)
        self.count += whole.count(b"\n")
        return whole


class Sink(NamedTuple):
    """A server of SMTP or HTTP: where it is, and what it accepts."""

    port: int
    journal: Journal
    pid: int


@contextmanager
def sink(stage: Stage, program: str = "benchmarks.smtp_sink", *, latency_ms: int = 0) -> Iterator[Sink]:
    """The sink, which waits ``latency_ms`` before it accepts a message."""
    with tempfile.NamedTemporaryFile(dir=stage.folder, suffix=".jsonl", delete=False) as journal:
        path = Path(journal.name)
    command = [sys.executable, "-m", program, "--journal", str(path), "--latency-ms", str(latency_ms)]
    process = spawn(command, log=subprocess.PIPE, death_signal=signal.SIGKILL, environ=stage.environment(), folder=ROOT)
    try:
        assert process.stdout is not None
        yield Sink(int(process.stdout.readline()), Journal(path), process.pid)
    finally:
        end(process)


def environment(stage: Stage, sink_port: int, **more: str) -> dict[str, str]:
    """What relay, workers and peers read: the settings' own defaults, the sink, and the mail."""
    return stage.environment(
        DATABASE_URL=stage.postgres.url,
        BROKER_URL=stage.broker.url,
        SMTP_PORT=str(sink_port),
        SINK_URL=f"http://127.0.0.1:{sink_port}/",
        MAIL=str(MAIL),
        OUTBOX_MAIL_TEMPLATES=str(MAIL),
        # In a race it is stopped while others have their turn, and would log in anew in each of its own.
        OUTBOX_MAIL_PROVIDER_URL=f"smtp://127.0.0.1:{sink_port}?tls=none&keep_seconds=60",
        OUTBOX_MAIL_DEFAULT_SENDER="Shop <shop@example.com>",
        **more,
    )


@contextmanager
def relay(stage: Stage, given: Mapping[str, str]) -> Iterator[None]:
    """A relay for as long as the block lasts."""
    with stage.running([sys.executable, "-m", "relay"], given):
        yield


@contextmanager
def worker(stage: Stage, given: Mapping[str, str], *, name: str = "worker", processes: int = 1) -> Iterator[None]:
    """A worker, or several from one start, for as long as the block lasts; returns when they take messages."""
    before = _workers(stage)
    # Beside several there is one for urgent mail.
    expected = before + processes + (processes > 1)
    environment = {**given, "OUTBOX_MAIL_WORKER_PROCESSES": str(processes)}
    with stage.running([*WORKER, f"--hostname={name}@%h"], environment):
        until(lambda: _workers(stage) >= expected, 60, f"the first report of the {name}")
        yield


def _workers(stage: Stage) -> int:
    with psycopg.connect(stage.postgres.url) as connection:
        return len(count_worker_processes(connection))
