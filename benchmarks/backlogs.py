"""Measure what a backlog, or a large configuration, costs the messages that have nothing to do with it.

Each scenario starts its own deployment at default settings, commits its backlog and never drains it. Probes
start as soon as the backlog is committed, unless they must meet it parked, and the slowest one is reported. A probe
that times out is reported as infinity, and a scenario that could not be measured as NaN. Both miss their target.
"""

import itertools
import math
import random
import statistics
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

from benchmarks.backlogs_deployment import (
    BULK_PROVIDER,
    DEPLOYMENTS,
    LIMITED_DOMAIN,
    NEWSLETTER,
    SETUP_SECONDS,
    Deployment,
    start_deployment,
)
from benchmarks.django_application import start_django_application
from benchmarks.harness import AtMost, Target, build_parser, report
from benchmarks.http_sink import REJECTED_DATA
from benchmarks.peers.sample_event import EVENT
from benchmarks.process_stats import cpu_seconds
from benchmarks.version_comparison import (
    MAX_COST,
    ComparisonError,
    Version,
    prepare_versions,
    prepare_working_tree,
    repeat_comparison,
)
from outbox_mail import emit
from outbox_mail.constants import ORDERING_HOLD_ID
from outbox_mail.testing.waiting import wait_until

TARGETS: Final[Mapping[str, Target]] = {
    "probe_seconds": AtMost(2),
    "follow_seconds": AtMost(1),
    "rows_per_second": AtMost(1500),
    "latency_ratio": AtMost(1.5),
    "postgres_ratio": AtMost(1.5),
    "per_process": AtMost(50),
}
_SCENARIO_TARGETS: Final[Mapping[str, Mapping[str, Target]]] = {
    "listed_recipient": {"probe_seconds": AtMost(3)},
    "listed_recipient_limited": {"probe_seconds": AtMost(3)},
}
"""The targets that replace those in ``TARGETS``. These probes take longer, because another email must go first."""
_DOMAIN: Final = "example.com"
_PROBE_INTERVAL_SECONDS: Final = 0.5
_FIRST_IMPORTED_ID: Final = 1_000_000
"""The probes have the ids below this one."""
_ORDERS_PER_ROW: Final = 0.3
_DJANGO_EMAILS_PER_ROW: Final = 0.1
_DJANGO_PROVIDER_LATENCY_MS: Final = 100
"""A provider that answered at once would take most of so small a newsletter before the last probe."""
_FEW: Final = 10
"""The number of providers or destinations with which a large configuration is compared."""
_MAX_THREADS: Final = 7000
_ROWS_READ_SQL: Final = """
    SELECT (SELECT sum(seq_tup_read) FROM pg_stat_user_tables) + (SELECT sum(idx_tup_read) FROM pg_stat_user_indexes)"""
_UNFINISHED_SQL: Final = "status IN ('PENDING', 'SENDING')"
_NEWSLETTERS_SQL: Final = f"SELECT count(*) FROM email_messages WHERE template = '{NEWSLETTER}' AND {_UNFINISHED_SQL}"
_DELIVERIES_SQL: Final = "SELECT count(*) FROM outbox_event_deliveries"

Start = Callable[..., AbstractContextManager[Deployment]]
Figures = dict[str, float]


@dataclass(frozen=True)
class Size:
    """The size of a run. The goals apply to the defaults."""

    rows: int = 100_000
    configured: int = 1000
    probes: int = 10
    timeout_seconds: float = 10.0


def find_slowest(delays: Sequence[float], *, waiting: int, rows: int) -> float:
    """Return the longest delay, or NaN if any delay is NaN or fewer than half of the backlog's rows still wait."""
    print(f"  delays: {' '.join(f'{each:.2f}' for each in delays)} s; {waiting} of {rows} rows still wait")
    # max() ignores a NaN unless it comes first.
    return max(delays) if 2 * waiting >= rows and not any(map(math.isnan, delays)) else math.nan


def _send_probes(deployment: Deployment, send: Callable[[], str], size: Size) -> dict[str, float]:
    """Map each probe's name to its delay. No probe waits for the one before, so a stall cannot reduce their number."""
    sent_at = {}
    for _ in range(size.probes):
        now = time.time()
        sent_at[send()] = now
        _wait_for_next_probe()
    return {
        name: deployment.wait_for_arrival(name, until=at + size.timeout_seconds) - at for name, at in sent_at.items()
    }


def _wait_for_next_probe() -> None:
    # A fixed interval would meet the relay's periodic work in the same phase every time.
    time.sleep(_PROBE_INTERVAL_SECONDS * random.uniform(0.5, 1.5))


def measure_email_backlog(
    start: Start,
    size: Size,
    *,
    pause: tuple[str, str] | None = None,
    tags: Sequence[str] = (),
    domain: str = _DOMAIN,
    ordering_key: str | None = None,
    **configuration: int,
) -> Figures:
    """Time another template's email behind a newsletter of the same priority. ``configuration`` is for ``start``."""
    with start(limited_domain=domain == LIMITED_DOMAIN, **configuration) as deployment:
        if pause:
            deployment.pause(*pause)
        deployment.add_emails(size.rows, domain=domain, tags=tags, ordering_key=ordering_key)
        delays = list(_send_probes(deployment, deployment.send_email, size).values())
        waiting = deployment.read_number(_NEWSLETTERS_SQL)
    return {"probe_seconds": find_slowest(delays, waiting=waiting, rows=size.rows)}


def measure_django_newsletter(start: Start, size: Size, **configuration: int) -> Figures:
    """Time password resets behind a newsletter. Django's backend enqueues both, so neither has a template."""
    readers = round(size.rows * _DJANGO_EMAILS_PER_ROW)
    addresses = (f"reset{number}@{_DOMAIN}" for number in itertools.count())
    with (
        start(providers=1, provider_latency_ms=_DJANGO_PROVIDER_LATENCY_MS, **configuration) as deployment,
        start_django_application(deployment.environment["DATABASE_URL"]) as application,
    ):
        application.send_newsletter(readers)
        resets = _send_probes(deployment, lambda: application.send_password_reset(next(addresses)), size)
        waiting = deployment.read_number(f"SELECT count(*) FROM email_messages WHERE {_UNFINISHED_SQL}")
    return {"probe_seconds": find_slowest(list(resets.values()), waiting=waiting, rows=readers)}


def measure_listed_recipient(start: Start, size: Size, **configuration: int) -> Figures:
    """Time receipts to people whose newsletter is in the backlog. A receipt that passes it is reported as NaN."""
    # The readers are evenly spaced and taken from front to back, to stay ahead of the newsletters that are being sent.
    probes = min(size.probes, size.rows)
    readers = (size.rows * number // probes for number in range(1, probes + 1))
    with start(**configuration) as deployment:
        deployment.add_emails(size.rows, domain=_DOMAIN, tags=(), ordering_key=None)
        receipts = _send_probes(
            deployment,
            lambda: deployment.send_email_to_reader(next(readers), domain=_DOMAIN),
            replace(size, probes=probes),
        )
        delays = [math.nan if deployment.has_passed_newsletter(name) else delay for name, delay in receipts.items()]
        waiting = deployment.read_number(_NEWSLETTERS_SQL)
    return {"probe_seconds": find_slowest(delays, waiting=waiting, rows=size.rows)}


def measure_import(start: Start, size: Size) -> Figures:
    """Time urgent events from the moment that an import for the same destination is committed, before it is routed."""
    with start() as deployment:
        deployment.add_events("probe", range(_FIRST_IMPORTED_ID, _FIRST_IMPORTED_ID + size.rows))
        delays = list(_send_probes(deployment, partial(deployment.send_event, priority="high"), size).values())
        sent = deployment.read_number(f"{_DELIVERIES_SQL} WHERE status = 'SENT'")
    return {"probe_seconds": find_slowest(delays, waiting=size.rows - sent, rows=size.rows)}


def measure_offline_destination(start: Start, size: Size) -> Figures:
    """Time another destination's events behind those for a destination that refuses connections."""
    with start() as deployment:
        deployment.add_events("product", range(size.rows))
        routing_seconds = deployment.wait_until_routed()
        delays = list(_send_probes(deployment, deployment.send_event, size).values())
        waiting = deployment.read_number(f"{_DELIVERIES_SQL} WHERE destination = 'offline' AND {_UNFINISHED_SQL}")
    return {"routing_seconds": routing_seconds, "probe_seconds": find_slowest(delays, waiting=waiting, rows=size.rows)}


def measure_waiting_orders(start: Start, size: Size) -> Figures:
    """Time orders whose rejected customer is accepted, then count the rows read while the other orders wait."""
    orders = round(size.rows * _ORDERS_PER_ROW)
    # These orders are spread over the backlog, and each has a customer with the same id. The others share one.
    probes = range(0, orders, math.ceil(orders / size.probes))
    parked = f"{_DELIVERIES_SQL} WHERE hold_id = {ORDERING_HOLD_ID}"
    with start() as deployment:
        _reject_customers(deployment, ["shared", *probes])
        with deployment.connection.transaction():
            for id_ in probes:
                others = range(id_ + 1, min(id_ + probes.step, orders))
                deployment.add_events("order", range(id_, id_ + 1), requires=[f"customer:{id_}"])
                deployment.add_events("order", others, requires=["customer:shared"])
        committed_at = time.monotonic()
        figures = {"routing_seconds": deployment.wait_until_routed()}
        wait_until(lambda: deployment.read_number(parked) >= orders, SETUP_SECONDS, "parking", every_seconds=0.5)
        figures["parking_seconds"] = time.monotonic() - committed_at
        # Otherwise this session's own reads could reach the statistics during the count.
        deployment.connection.execute("SELECT pg_stat_force_next_flush()")
        delays = _accept_customers(deployment, probes, size.timeout_seconds)
        figures["rows_per_second"] = _count_rows_read(deployment, seconds=size.probes)
        figures["follow_seconds"] = find_slowest(delays, waiting=deployment.read_number(parked), rows=orders)
    return figures


def _reject_customers(deployment: Deployment, ids: Sequence[int | str]) -> None:
    for id_ in ids:
        with deployment.connection.transaction():
            emit(deployment.connection, "customer.saved", REJECTED_DATA, entity=("customer", id_))
        # Nothing but rejections would open the destination's circuit breaker.
        deployment.require_arrival(deployment.send_event())
    failed = f"{_DELIVERIES_SQL} WHERE status = 'FAILED'"
    wait_until(lambda: deployment.read_number(failed) == len(ids), 90, "the customers' rejection")


def _accept_customers(deployment: Deployment, ids: Sequence[int], timeout_seconds: float) -> list[float]:
    """Correct each customer, and return the times from its arrival to that of its order."""
    for id_ in ids:
        with deployment.connection.transaction():
            emit(deployment.connection, "customer.saved", EVENT, entity=("customer", id_), replaces=["customer.saved"])
        _wait_for_next_probe()
    until = time.time() + timeout_seconds
    delays = []
    for id_ in ids:
        accepted_at = deployment.wait_for_arrival(f"customer/{id_} 2", until=until)
        followed_at = deployment.wait_for_arrival(f"order/{id_} 1", until=until)
        delays.append(followed_at - accepted_at if accepted_at < followed_at else math.inf)
    return delays


def _count_rows_read(deployment: Deployment, *, seconds: float) -> float:
    """Return the table rows and index entries that PostgreSQL reads in a second."""
    # A session reports its reads at most once a second.
    time.sleep(2)
    before = deployment.read_number(_ROWS_READ_SQL)
    time.sleep(seconds)
    return (deployment.read_number(_ROWS_READ_SQL) - before) / seconds


def _can_scale_up(few: Deployment, size: Size) -> bool:
    """Return False for a version whose threads for unused providers or destinations would exhaust the machine."""
    threads = few.count_threads()
    if threads * size.configured / _FEW <= _MAX_THREADS:
        return True
    print(f"  not measured: a process has {threads} threads with only {_FEW} configured. Lower --configured.")
    return False


def measure_many_destinations(start: Start, size: Size) -> Figures:
    """Send events alternately to a deployment with many unsubscribed destinations, and to one with few."""
    count = 10 * size.probes
    with start(destinations=_FEW) as few:
        if not _can_scale_up(few, size):
            return {"latency_ratio": math.nan, "postgres_ratio": math.nan}
        with start(destinations=size.configured) as many:
            both = (few, many)
            before = [cpu_seconds([each.postgres_pid]) for each in both]
            rounds = [[_time_event(each) for each in both] for _ in range(count)]
            after = [cpu_seconds([each.postgres_pid]) for each in both]
    few_ms, many_ms = (1000 * statistics.median(delays) for delays in zip(*rounds, strict=True))
    few_cpu_ms, many_cpu_ms = (1000 * (end - begin) / count for begin, end in zip(before, after, strict=True))
    print(f"  median {many_ms:.1f} against {few_ms:.1f} ms; PostgreSQL {many_cpu_ms:.1f} against {few_cpu_ms:.1f} ms")
    return {"latency_ratio": many_ms / few_ms, "postgres_ratio": many_cpu_ms / few_cpu_ms}


def _time_event(deployment: Deployment) -> float:
    time.sleep(random.uniform(0.01, 0.03))
    sent_at = time.time()
    return deployment.require_arrival(deployment.send_event()) - sent_at


def measure_idle_threads(start: Start, size: Size) -> Figures:
    """Count threads with many providers and destinations, after one email and one event."""
    with start(providers=_FEW, destinations=_FEW) as few:
        if not _can_scale_up(few, size):
            return {"per_process": math.nan}
    with start(providers=size.configured, destinations=size.configured) as many:
        return {"per_process": many.count_threads()}


SCENARIOS: Final[Mapping[str, Callable[[Start, Size], Figures]]] = {
    "newsletter": partial(measure_email_backlog, providers=1),
    "two_providers": measure_email_backlog,
    "limited_provider": partial(measure_email_backlog, providers=1, limited_provider=True),
    "django_newsletter": measure_django_newsletter,
    "django_newsletter_limited": partial(measure_django_newsletter, limited_provider=True),
    "listed_recipient": partial(measure_listed_recipient, providers=1),
    "listed_recipient_limited": partial(measure_listed_recipient, providers=1, limited_provider=True),
    "paused_template": partial(measure_email_backlog, pause=("template", NEWSLETTER)),
    "paused_provider": partial(measure_email_backlog, tags=[BULK_PROVIDER], pause=("provider", BULK_PROVIDER)),
    "broken_provider": partial(measure_email_backlog, tags=[BULK_PROVIDER], broken_provider=True),
    "limited_domain": partial(measure_email_backlog, domain=LIMITED_DOMAIN),
    "ordering_key": partial(measure_email_backlog, ordering_key="newsletter"),
    "import": measure_import,
    "offline_destination": measure_offline_destination,
    "orders": measure_waiting_orders,
    "destinations": measure_many_destinations,
    "threads": measure_idle_threads,
}


def measure(
    versions: Sequence[Version], deployments: Sequence[str], scenarios: Sequence[str], size: Size
) -> tuple[Figures, dict[str, Target]]:
    """Return the figures of every version, and the targets, which apply only to the first."""
    figures, targets = {}, {}
    for deployment, scenario, version in itertools.product(deployments, scenarios, versions):
        print(f"{scenario}, {deployment}, {version.name}", flush=True)
        for name, value in SCENARIOS[scenario](partial(start_deployment, version, deployment), size).items():
            key = f"{deployment}_{scenario}_{name}"
            if version is not versions[0]:
                key = f"commit_{key}"
            elif name in TARGETS:
                targets[key] = _SCENARIO_TARGETS.get(scenario, {}).get(name, TARGETS[name])
            figures[key] = value
    return figures, targets


def compare_with_commit(commit: str, deployments: Sequence[str], scenarios: Sequence[str], size: Size) -> Figures:
    """Return both versions' figures, and ours relative to the commit's or to the goal, whichever is higher.

    Within its goal, the slowest of ten probes varies by far more than 10% between runs of the same code.
    """
    with prepare_versions(commit) as versions:
        figures, targets = measure(versions, deployments, scenarios, size)
    for key, goal in targets.items():
        other = figures[f"commit_{key}"]
        figures[f"{key}_vs_commit"] = figures[key] / (max(other, goal.limit) if math.isfinite(other) else goal.limit)
    return figures


def main(arguments: list[str] | None = None) -> int:
    """Run the benchmark. Return 1 if it fails, and 2 if a version cannot run."""
    full = Size()
    options = build_parser("backlogs", "Measure how backlogs and large configurations affect unrelated messages.")
    options.add_argument("--scenario", nargs="+", action="extend", choices=SCENARIOS, help="default: all")
    options.add_argument("--deployment", nargs="+", action="extend", choices=DEPLOYMENTS, help="default: both")
    options.add_argument("--rows", type=int, default=full.rows, help="size of a backlog, which some scenarios scale")
    options.add_argument("--configured", type=int, default=full.configured, help="number of providers or destinations")
    options.add_argument("--probes", type=int, default=full.probes, help="probes for each backlog, two a second")
    options.add_argument("--timeout", type=float, default=full.timeout_seconds, help="seconds to wait for a probe")
    options.add_argument("--against", metavar="COMMIT", help="compare the working tree with this commit")
    args = options.parse_args(arguments)
    if min(args.rows, args.configured) < _FEW or args.probes < 1 or not args.timeout > 0:
        options.error(f"--rows and --configured must be at least {_FEW}, and --probes and --timeout must be positive")
    size = Size(args.rows, args.configured, args.probes, args.timeout)
    deployments, scenarios = args.deployment or [*DEPLOYMENTS], args.scenario or [*SCENARIOS]
    try:
        if args.against is None:
            with prepare_working_tree() as version:
                figures, targets = measure([version], deployments, scenarios, size)
        else:
            figures = repeat_comparison(partial(compare_with_commit, args.against, deployments, scenarios, size))
            targets = {}
    except ComparisonError as error:
        print(error, file=sys.stderr)
        return 2
    full_size = size.rows >= full.rows and size.configured >= full.configured and size.probes >= full.probes
    limits = {key: MAX_COST for key in figures if key.endswith("_vs_commit")}
    return report("backlogs", figures, targets, as_json=args.json, full_size=full_size, limits=limits)


if __name__ == "__main__":
    sys.exit(main())
