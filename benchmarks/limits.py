"""Eight workers, a provider that takes 50 mails a second and has a backlog for more than a minute, and two others.

The sinks' journals say what each provider accepted and when. The two others get a mail every tenth of a second each,
first alone, then beside the backlog: what that costs them is how much later their mails arrive.
"""

from __future__ import annotations

import statistics
import sys
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from typing import Any, Final

import psycopg

from benchmarks import service
from benchmarks.harness import AtLeast, AtMost, Target, parser, report
from benchmarks.infrastructure import Stage, stage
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
"""So long the last mails of a stream may take."""


def environment(made: Stage, ports: Mapping[str, int], rate: float) -> dict[str, str]:
    """The service with one provider for each sink, chosen by a message's tag."""
    lines = []
    for name, port in ports.items():
        lines += [f"[providers.{name}]", f'url = "smtp://127.0.0.1:{port}?tls=none"']
        lines += [f"rate_per_second = {rate:g}"] if name == "limited" else []
    for name in ports:
        lines += ["[[routes]]", f'tags = ["{name}"]', f'providers = ["{name}"]']
    path = made.folder / "providers.toml"
    path.write_text("\n".join(lines))
    template = made.folder / "templates" / "TICK"
    template.mkdir(parents=True)
    (template / "subject.txt").write_text("A tick")
    (template / "body.txt").write_text("tick")
    given = made.environment(
        OUTBOX_MAIL_PROVIDERS=str(path),
        OUTBOX_MAIL_TEMPLATES=str(template.parent),
        OUTBOX_MAIL_WORKER_CONCURRENCY="8",
    )
    del given["OUTBOX_MAIL_PROVIDER_URL"]
    return given


def tagged(address: str, tag: str) -> MessageRequest:
    """A mail that goes by the provider of this name. It is small: what mails cost is not measured here."""
    return {"to": address, "template": "TICK", "tags": [tag]}


def delays(connection: psycopg.Connection[Any], journals: Mapping[str, Journal], seconds: float) -> list[float]:
    """Send each of the others a mail every tenth of a second; how long each took to arrive, infinity if it did not."""
    asked: dict[str, float] = {}
    began = time.time()
    while (now := time.time()) < began + seconds:
        for name in OTHERS:
            address = f"{name}-{len(asked)}@example.com"
            enqueue(connection, **tagged(address, name))
            asked[address] = time.time()
        time.sleep(max(0.0, now + _EVERY_SECONDS - time.time()))
    accepted: dict[str, float] = {}
    while len(accepted) < len(asked) and time.time() < began + seconds + _SETTLE_SECONDS:
        for journal in journals.values():
            accepted |= journal.accepted()
        time.sleep(0.05)
    return [accepted.get(address, float("inf")) - at for address, at in asked.items()]


def p95(values: Sequence[float]) -> float:
    """The 95th percentile."""
    return sorted(values)[int(0.95 * len(values))]


def measure(made: Stage, *, rate: float, seconds: float, workers: int) -> dict[str, float]:
    """The ratios."""
    with ExitStack() as parts:
        sinks = {name: parts.enter_context(service.sink(made)) for name in ("limited", *OTHERS)}
        given = environment(made, {name: sink.port for name, sink in sinks.items()}, rate)
        for number in range(workers):
            parts.enter_context(service.worker(made, given, name=f"worker{number}"))
        parts.enter_context(service.relay(made, given))
        connection = parts.enter_context(psycopg.connect(made.postgres.url, autocommit=True))
        others = {name: sinks[name].journal for name in OTHERS}
        delays(connection, others, 2)
        alone = delays(connection, others, _ALONE_SECONDS)
        count = round(rate * seconds * 1.5)
        enqueue_many(connection, (tagged(f"n{number}@example.com", "limited") for number in range(count)))
        beside = delays(connection, others, seconds + 2)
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
        "others_sent": sum(delay < float("inf") for delay in beside) / len(beside),
        "others_p95_seconds": p95(beside),
        "others_p95_alone": p95(alone),
    }


def main(arguments: list[str] | None = None) -> int:
    """Run it; 0 when every target is met."""
    options = parser("limits", "Eight workers keep one provider's rate, and two others' mail does not wait for it.")
    options.add_argument("--rate", type=float, default=RATE, help="mails a second")
    options.add_argument("--seconds", type=float, default=SECONDS, help="the targets count at the default only")
    options.add_argument("--workers", type=int, default=WORKERS, help="likewise")
    chosen = options.parse_args(arguments)
    with stage() as made:
        with psycopg.connect(made.postgres.url, autocommit=True) as connection:
            # How fast the disk is decides nothing here, and must not.
            connection.execute("ALTER SYSTEM SET synchronous_commit = off")
            connection.execute("SELECT pg_reload_conf()")
        ratios = measure(made, rate=chosen.rate, seconds=chosen.seconds, workers=chosen.workers)
    full_size = chosen.seconds >= SECONDS and chosen.workers >= WORKERS
    return report("limits", ratios, TARGETS, as_json=chosen.json, full_size=full_size)


if __name__ == "__main__":
    sys.exit(main())
