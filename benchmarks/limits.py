"""Check that eight workers keep to a limit of 50 emails per second without delaying two other providers.

The other providers each get ten emails per second, first alone and then beside the limited provider's backlog.
Arrival times come from the sinks' journals.
"""

import statistics
import sys
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from typing import Any, Final

import psycopg

from benchmarks import service
from benchmarks.harness import AtLeast, AtMost, Target, build_parser, report
from benchmarks.infrastructure import Testbed, start_testbed
from benchmarks.service import Journal
from outbox_mail import MessageRequest, enqueue, enqueue_many

RATE: Final = 50
SECONDS: Final = 60.0
WORKERS: Final = 8
OTHERS: Final = ("first", "second")
TARGETS: Final[Mapping[str, Target]] = {
    "rate_at_least": AtLeast(0.95),
    "rate_at_most": AtMost(1.05),
    "others_sent": AtLeast(0.99),
    "others_p95_seconds": AtMost(0.5),
}
_EVERY_SECONDS: Final = 0.1
_ALONE_SECONDS: Final = 10.0
_SETTLE_SECONDS: Final = 5.0
"""How long to wait for the last emails."""


def environment(testbed: Testbed, ports: Mapping[str, int], rate: float) -> dict[str, str]:
    """Configure one provider per sink, selected by the message's tag."""
    lines = []
    for name, port in ports.items():
        lines += [f"[providers.{name}]", f'url = "smtp://127.0.0.1:{port}?tls=none"']
        lines += [f"rate_per_second = {rate:g}"] if name == "limited" else []
    for name in ports:
        lines += ["[[routes]]", f'tags = ["{name}"]', f'providers = ["{name}"]']
    lines += ["[[routes]]", f"providers = {list(ports)}"]
    path = testbed.folder / "providers.toml"
    path.write_text("\n".join(lines))
    template = testbed.folder / "templates" / "TICK"
    template.mkdir(parents=True)
    (template / "subject.txt").write_text("A tick")
    (template / "body.txt").write_text("tick")
    given = testbed.environment(
        OUTBOX_MAIL_PROVIDERS=str(path),
        OUTBOX_MAIL_TEMPLATES=str(template.parent),
        OUTBOX_MAIL_WORKER_CONCURRENCY="8",
    )
    del given["OUTBOX_MAIL_PROVIDER_URL"]
    return given


def build_tagged_email(address: str, tag: str) -> MessageRequest:
    """Return a minimal email for the provider named by ``tag``."""
    return {"to": address, "template": "TICK", "tags": [tag]}


def measure_delays(connection: psycopg.Connection[Any], journals: Mapping[str, Journal], seconds: float) -> list[float]:
    """Send to the unlimited providers and return the latencies, with infinity for missing emails."""
    asked: dict[str, float] = {}
    began = time.time()
    while (now := time.time()) < began + seconds:
        for name in OTHERS:
            # A late email from an earlier call must not count as one of these.
            address = f"{name}-{began:.0f}-{len(asked)}@example.com"
            asked[address] = time.time()
            enqueue(connection, **build_tagged_email(address, name))
        time.sleep(max(0.0, now + _EVERY_SECONDS - time.time()))
    accepted: dict[str, float] = {}
    while len(accepted) < len(asked) and time.time() < began + seconds + _SETTLE_SECONDS:
        for journal in journals.values():
            accepted |= journal.accepted()
        time.sleep(0.05)
    return [accepted.get(address, float("inf")) - at for address, at in asked.items()]


def p95(values: Sequence[float]) -> float:
    """Return the 95th percentile."""
    return sorted(values)[int(0.95 * len(values))]


def measure(testbed: Testbed, *, rate: float, seconds: float, workers: int) -> dict[str, float]:
    """Run the scenario and return its ratios."""
    with ExitStack() as parts:
        sinks = {name: parts.enter_context(service.sink(testbed)) for name in ("limited", *OTHERS)}
        given = environment(testbed, {name: sink.port for name, sink in sinks.items()}, rate)
        for number in range(workers):
            parts.enter_context(service.worker(testbed, given, name=f"worker{number}"))
        parts.enter_context(service.relay(testbed, given))
        connection = parts.enter_context(psycopg.connect(testbed.postgres.url, autocommit=True))
        others = {name: sinks[name].journal for name in OTHERS}
        measure_delays(connection, others, 2)
        alone = measure_delays(connection, others, _ALONE_SECONDS)
        count = round(rate * seconds * 1.5)
        enqueue_many(connection, (build_tagged_email(f"n{number}@example.com", "limited") for number in range(count)))
        beside = measure_delays(connection, others, seconds + 2)
        accepted = sorted(sinks["limited"].journal.accepted().values())
    took = [at - accepted[0] for at in accepted]
    each_second = Counter(int(at) for at in took if at < seconds)
    sent = sum(each_second.values()) / seconds
    print(f"limited: {sent:.2f} mails/s in {seconds:g} s; each second {[each_second[n] for n in range(int(seconds))]}")
    for name, some in (("alone", alone), ("beside the backlog", beside)):
        print(f"others {name}: median {statistics.median(some):.3f} s, 95 % within {p95(some):.3f} s")
    return {
        "rate_at_least": sent / rate,
        "rate_at_most": sent / rate,
        "first_second": each_second[0] / rate,
        "busiest_second": max(each_second.values()) / rate,
        "others_sent": sum(delay < float("inf") for delay in beside) / len(beside),
        "others_p95_seconds": p95(beside),
        "others_p95_alone": p95(alone),
    }


def main(arguments: list[str] | None = None) -> int:
    """Run the benchmark, and return its exit code."""
    options = build_parser("limits", "Check that a rate limit holds across workers and delays no other provider.")
    options.add_argument("--rate", type=float, default=RATE, help="emails per second")
    options.add_argument("--seconds", type=float, default=SECONDS, help="duration; goals need at least the default")
    options.add_argument("--workers", type=int, default=WORKERS, help="number of workers")
    args = options.parse_args(arguments)
    with start_testbed() as testbed:
        ratios = measure(testbed, rate=args.rate, seconds=args.seconds, workers=args.workers)
    full_size = args.seconds >= SECONDS and args.workers >= WORKERS
    return report("limits", ratios, TARGETS, as_json=args.json, full_size=full_size)


if __name__ == "__main__":
    sys.exit(main())
