"""Contenders drain their backlogs in turns of half a second, so that a machine that drifts does so for all of them.

Each has a stage and a sink of its own, and is started before the race. While it is another's turn all of these
are held (SIGSTOP), and no time counts.
"""

from __future__ import annotations

import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from typing import Any, Final

import psycopg

from benchmarks import service
from benchmarks.contenders import Contender
from benchmarks.infrastructure import stage
from benchmarks.process_stats import cpu_seconds, family, hold, kill, proceed, pss_bytes
from outbox_mail.testing.waiting import until

TURN_SECONDS: Final = 0.5
_LONGEST_SECONDS: Final = 180
"""Of work, for one backlog."""


class Runner:
    """A contender with what is left of its backlog. Its figures are of all mails but the first tenth."""

    def __init__(
        self,
        contender: Contender,
        mails: int,
        producer_seconds: float,
        connection: psycopg.Connection[Any],
        sink: service.Sink,
        workers: Sequence[int],
        others: Sequence[int],
    ) -> None:
        """``workers`` and ``others``: its processes."""
        self.name: Final = contender.name
        self.producer_seconds: Final = producer_seconds / mails
        """Of enqueueing, for each mail."""
        self.seconds = 0.0
        self.finished = False
        self._contender, self._mails, self._connection, self._journal = contender, mails, connection, sink.journal
        self._workers, self._pids = workers, [*workers, *others]
        self._first = sink.journal.look()
        self._cpu_seconds, self._worker_cpu_seconds = cpu_seconds(self._pids), cpu_seconds(self._workers)

    @property
    def progress(self) -> float:
        """The part of the backlog that is accepted."""
        return self._journal.count / self._mails

    @property
    def rate(self) -> float:
        """Mails a second."""
        return (self._mails - self._first) / self.seconds

    @property
    def rate_with_producer(self) -> float:
        """Mails a second if the same machine had to enqueue them as well, one after the other."""
        return 1 / (1 / self.rate + self.producer_seconds)

    def cpu_ms(self) -> float:
        """Of all processes, for each mail."""
        return 1000 * (cpu_seconds(self._pids) - self._cpu_seconds) / (self._mails - self._first)

    def worker_cpu_ms(self) -> float:
        """Of the workers, for each mail."""
        return 1000 * (cpu_seconds(self._workers) - self._worker_cpu_seconds) / (self._mails - self._first)

    def pss_bytes(self) -> int:
        """Of the workers."""
        return pss_bytes(self._workers)

    def work(self, seconds: float) -> None:
        """Let it go on for so long, or until it has finished. Raises ``TimeoutError`` when it never does."""
        began = time.perf_counter()
        proceed(self._pids)
        with suppress(TimeoutError):
            self.finished = until(self._has_sent_all, seconds)
        hold(self._pids)
        self.seconds += time.perf_counter() - began
        if self.seconds > _LONGEST_SECONDS:
            raise TimeoutError(f"{self.name} sent {self._journal.count} of {self._mails} in {self.seconds:.0f} s")

    def _has_sent_all(self) -> bool:
        return self._journal.look() >= self._mails and self._contender.all_sent(self._connection, self._mails)


@contextmanager
def runner(contender: Contender, mails: int, *, latency_ms: int = 0) -> Iterator[Runner]:
    """One that is started, has sent the first tenth and is held. At the end it is killed: it has nothing to lose."""
    with (
        stage() as made,
        service.sink(made, contender.sink, latency_ms=latency_ms) as sink,
        psycopg.connect(made.postgres.url, autocommit=True) as connection,
        ExitStack() as running,
    ):
        environment = service.environment(made, sink.port, TMPDIR=str(made.folder), **contender.environment)
        producer_seconds = contender.fill(made, environment, mails)
        # What filling left to be written is no work of the race's.
        connection.execute("CHECKPOINT")

        def start(commands: Sequence[Sequence[str]]) -> list[int]:
            pids = []
            for command in commands:
                pids.append(running.enter_context(made.running(command, environment)).pid)
                running.callback(kill, pids[-1])
            return pids

        workers, relay = start(contender.workers), start(contender.more)
        until(lambda: sink.journal.look() >= mails // 10, 60, f"{contender.name}: the first tenth")
        others = [*relay, sink.pid, made.postgres.pid, made.broker.pid]
        ready = Runner(contender, mails, producer_seconds, connection, sink, workers, others)
        running.enter_context(guard(groups=[*workers, *relay], servers=others))
        running.callback(proceed, others)
        hold([*workers, *others])
        yield ready


@contextmanager
def guard(groups: Sequence[int], servers: Sequence[int]) -> Iterator[None]:
    """Whoever is held does not notice that this process is gone: a shell does, and ends them."""
    # Some have children with a group of their own, which would wait for the servers.
    ended = [*(f"-{group}" for group in groups), *(str(pid) for group in groups for pid in family(group))]
    script = f"read _; kill -KILL {' '.join(ended)}; kill -CONT {' '.join(map(str, servers))}"
    with subprocess.Popen(["/bin/sh", "-c", script], stdin=subprocess.PIPE, start_new_session=True) as shell:
        try:
            yield
        finally:
            shell.kill()


def race(runners: Sequence[Runner], *, turn_seconds: float = TURN_SECONDS) -> None:
    """Have all finish. Whoever has the most left is next, so that all are at it from the beginning to the end."""
    while left := [each for each in runners if not each.finished]:
        min(left, key=lambda each: each.progress).work(turn_seconds)
