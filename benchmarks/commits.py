"""Measure an application's prefork worker when emails are committed one at a time and the provider is slow.

A loop enqueues each email in its own transaction, as a Django view or command does. A plain Celery task in the same
kind of worker gets its emails from a loop of ``delay()`` calls. Both mostly wait for the provider, so they run side by
side. A rate covers the time from the loop's start to the last email that was accepted within ``SECONDS``.
"""

import os
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Final

import psycopg

from benchmarks import contenders, service
from benchmarks.application import APPLICATION
from benchmarks.harness import AtLeast, Target, build_parser, report
from benchmarks.infrastructure import peers_python, start_testbed
from benchmarks.latency import Send, celery_producer, make_outbox_sender
from benchmarks.process_stats import kill
from outbox_mail import Priority
from outbox_mail.testing.waiting import wait_until

TARGETS: Final[dict[str, Target]] = {"vs_plain_celery": AtLeast(8)}
PROCESSES: Final = os.cpu_count() or 1
MAILS: Final = 350 * PROCESSES
LATENCY_MS: Final = 500
SECONDS: Final = 20.0


@dataclass(frozen=True)
class Worker:
    """A running worker, with its producer and its provider's journal."""

    name: str
    send: Send
    journal: service.Journal

    def send_each(self, mails: int) -> float:
        """Submit the emails one at a time, and return the Unix time at which the loop began."""
        began = time.time()
        for number in range(mails):
            self.send(f"customer{number}@example.com")
        return began

    def warm_up(self) -> None:
        """Send a few emails and wait for them, so that the worker's start is not measured."""
        self.send_each(2 * PROCESSES)
        wait_until(lambda: self.journal.poll() >= 2 * PROCESSES, 90, f"{self.name}: the first emails")


@contextmanager
def start_worker(contender: contenders.Contender) -> Iterator[Worker]:
    """Start the application's worker or the plain one on its own servers, without any emails."""
    is_ours = contender is APPLICATION
    with (
        start_testbed(migrated=is_ours) as testbed,
        service.sink(testbed, latency_ms=LATENCY_MS) as sink,
        ExitStack() as running,
    ):
        environment = service.environment(testbed, sink.port)
        for command in (*contender.workers, *contender.more):
            process = running.enter_context(testbed.running(command, environment))
            running.callback(kill, process.pid)
        if is_ours:
            send = make_outbox_sender(running.enter_context(psycopg.connect(testbed.postgres.url)), Priority.NORMAL)
        else:
            send = running.enter_context(celery_producer(environment, str(peers_python())))
        yield Worker(contender.name, send, sink.journal)


def compute_rate(began: float, accepted_at: Sequence[float]) -> float:
    """Return the emails per second from ``began`` to the last one that was accepted within ``SECONDS``."""
    delays = [moment - began for moment in accepted_at if moment - began <= SECONDS]
    if not delays:
        return 0.0
    return len(delays) / max(delays)


def measure(mails: int) -> dict[str, float]:
    """Run both workers and return the ratio of their rates."""
    plain_mails = min(mails, round(SECONDS * PROCESSES * 1000 / LATENCY_MS))
    with start_worker(APPLICATION) as ours, start_worker(contenders.plain_celery("prefork", PROCESSES)) as plain:
        ours.warm_up()
        plain.warm_up()
        plain_began = plain.send_each(plain_mails)
        our_began = ours.send_each(mails)
        print(f"committed {mails} emails in {time.time() - our_began:.1f} s", flush=True)
        time.sleep(max(0.0, our_began + SECONDS - time.time()))
        rates = []
        for worker, began in ((ours, our_began), (plain, plain_began)):
            accepted_at = list(worker.journal.accepted().values())
            rates.append(compute_rate(began, accepted_at))
            print(f"{worker.name:<56}{rates[-1]:6.1f}/s  {len(accepted_at)} sent", flush=True)
    return {"vs_plain_celery": rates[0] / rates[1]}


def main(arguments: list[str] | None = None) -> int:
    """Run the benchmark, and return its exit code."""
    options = build_parser("commits", "Measure a prefork worker's sending of emails committed one at a time.")
    options.add_argument("--scale", type=float, default=1.0, help="email count factor; below 1 for a quick run")
    args = options.parse_args(arguments)
    ratios = measure(max(1, round(MAILS * args.scale)))
    return report("commits", ratios, TARGETS, as_json=args.json, full_size=args.scale >= 1)


if __name__ == "__main__":
    sys.exit(main())
