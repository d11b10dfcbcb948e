"""People at the console: what each page takes, and what ten of them who click cost those who send."""

from __future__ import annotations

import http.client
import re
import statistics
import sys
import threading
import time
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from itertools import cycle
from typing import Final
from urllib.parse import urlencode, urljoin

import psycopg

from benchmarks import service
from benchmarks.backlog import Load
from benchmarks.harness import pairwise
from benchmarks.infrastructure import Stage
from benchmarks.process_stats import cpu_seconds
from outbox_mail.embedded import ports
from outbox_mail.testing.waiting import until

PEOPLE: Final = 10
PAUSE_SECONDS: Final = 10.0
"""How long each looks at a page before the next click."""
_SEARCH: Final = "search"
_TIMES: Final = 2
_FRESH_SECONDS: Final = 2.4
"""So long the console repeats what it read; charts for as long as a round through all pages takes."""
_ROLLING_SECONDS: Final = 10.0
_TURN_SECONDS: Final = 4.0
"""Short, so that both turns of a pair find the machine equally fast."""

_PAGES: Final = (
    "/",
    "/messages",
    "/messages?template=RARE&status=SENT",
    "/failures",
    "/act?template=T3&error_code=smtp_577&status=FAILED",
    "/holds",
    "/providers",
    "/charts",
    "/charts/sent.svg",
    "/templates",
    f"/templates/{service.TEMPLATE}",
    "/journal",
)


@dataclass(frozen=True, slots=True)
class Console:
    """A running one, which asks for no password."""

    port: int
    pid: int

    def get(self, path: str) -> str:
        """A page."""
        return self._ask("GET", path)[0]

    def search(self, address: str) -> str:
        """What Messages finds for an address."""
        found = re.search(r'name="csrf" value="(\w+)"', self.get("/messages"))
        assert found is not None
        _, place = self._ask("POST", "/messages", urlencode({"to": address, "csrf": found[1]}))
        return self.get(urljoin("/messages", place))

    def _ask(self, method: str, path: str, form: str | None = None) -> tuple[str, str]:
        client = http.client.HTTPConnection("127.0.0.1", self.port, timeout=60)
        try:
            client.request(method, path, form)
            answer = client.getresponse()
            text = answer.read().decode()
            if answer.status not in {200, 303}:
                raise RuntimeError(f"{path}: {answer.status} {text[-500:]}")
            return text, answer.headers.get("Location", "")
        finally:
            client.close()


@contextmanager
def console(made: Stage, given: Mapping[str, str]) -> Iterator[Console]:
    """One for as long as the block lasts."""
    port = ports.pick()
    with made.running(
        [sys.executable, "-m", "outbox_mail.console", f"--port={port}", "--act-as=ada"], given
    ) as process:
        until(lambda: not ports.is_free(port), 60, "the console", every_seconds=0.1)
        yield Console(port, process.pid)


def slowest_page(made: Stage, address: str) -> float:
    """Its seconds of processor time, of console and PostgreSQL together, once the console has warmed up."""
    with console(made, service.environment(made, ports.pick())) as shown:
        found = re.search(r'href="[^"]*messages/([0-9a-f-]{36})"', shown.search(address))
        assert found is not None
        pids = [shown.pid, made.postgres.pid]
        taken: dict[str, list[float]] = {path: [] for path in (*_PAGES, f"/messages/{found[1]}")}
        for _ in range(1 + _TIMES):
            for path, seconds in taken.items():
                # Else it answers what it has just read.
                time.sleep(_FRESH_SECONDS)
                before = cpu_seconds(pids)
                shown.get(path)
                seconds.append(cpu_seconds(pids) - before)
    medians = {path: statistics.median(seconds[1:]) for path, seconds in taken.items()}
    for path, median in medians.items():
        print(f"{path.replace(found[1], 'ID'):<52}{1000 * median:>6.0f} ms", flush=True)
    return max(medians.values())


def sending_beside_people(made: Stage, address: str, pairs: int) -> float:
    """The rate of sending while people click, against that without them, by turns."""
    with service.sink(made) as sink, psycopg.connect(made.postgres.url) as producer:
        given = service.environment(made, sink.port)
        with (
            console(made, given) as shown,
            service.relay(made, given),
            service.worker(made, given, processes=service.PROCESSES),
        ):
            load, clicks = Load(producer, sink.journal), cycle([*_PAGES, _SEARCH, _SEARCH])
            load.run(_ROLLING_SECONDS)
            taken = []
            for number in range(pairs):
                turns = {}
                # As often the one first as the other.
                for clicking in (True, False) if number % 2 else (False, True):
                    with _people(shown, address, clicks) if clicking else nullcontext():
                        turns[clicking] = load.run(_TURN_SECONDS)
                taken.append((turns[True], turns[False]))
                print(f"mails a second beside {PEOPLE} people, and without: {turns[True]:.0f}, {turns[False]:.0f}")
    return pairwise(taken)


@contextmanager
def _people(shown: Console, address: str, clicks: Iterator[str]) -> Iterator[None]:
    """They come one after the other, and each opens a page, looks at it, and opens the next one of ``clicks``."""
    over = threading.Event()

    def click(number: int) -> None:
        wait = PAUSE_SECONDS * number / PEOPLE
        while not over.wait(wait):
            path, wait = next(clicks), PAUSE_SECONDS
            if path == _SEARCH:
                shown.search(address)
            else:
                shown.get(path)

    with ThreadPoolExecutor(PEOPLE) as pool:
        people = [pool.submit(click, number) for number in range(PEOPLE)]
        try:
            yield
        finally:
            over.set()
    for person in people:
        person.result()
