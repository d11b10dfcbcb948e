"""Compare end-to-end email throughput with plain Celery and other outboxes.

Each contender has its own backlog, SMTP sink, PostgreSQL (with fsync) and Redis, and they run in alternating
half-second slices. The first tenth of the backlog is excluded as startup. Our service finishes when every row is
SENT. CPU time covers all processes, including the servers and the sink. Each peer runs in the fastest
configuration that ``--pools`` found on two cores. Beat does not run, so search indexing is measured afterwards.
The ``run`` contender is ``outbox-mail run``, which indexes while it sends.
"""

import sys
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from typing import Final

from benchmarks import contenders
from benchmarks.contenders import CELERY_POOLS, CeleryPool, Contender
from benchmarks.harness import AtLeast, AtMost, Target, build_parser, report
from benchmarks.interleaved_runner import Runner, race, runner
from benchmarks.version_comparison import Workload, compare_versions

TARGETS: Final[dict[str, Target]] = {
    "cpu_vs_plain_celery": AtMost(0.3),
    "memory_vs_plain_celery": AtMost(1.35),
    "vs_celery_with_mime": AtLeast(2),
    "vs_celery_with_our_parts": AtLeast(1.45),
    "vs_post_office": AtLeast(2),
    "vs_post_office_prerendered": AtLeast(1.25),
    "vs_procrastinate": AtLeast(4.5),
    "vs_post_office_tuned": AtLeast(1.8),
    "at_50_ms": AtLeast(0.7),
}
MAILS: Final = 16_000
LATENCY_MS: Final = 50
POST_OFFICE_SETUPS: Final = ((1, 5, 100), (2, 1, 200), (2, 1, 500), (2, 1, 1000), (2, 5, 1000), (3, 1, 1000))
"""Processes, threads per process and batch size. The first entry is the default."""
PROCRASTINATE_SETUPS: Final = ((1, 4), (2, 4), (2, 16), (3, 4), (4, 1), (4, 4), (6, 4))
"""Worker processes and the concurrency of each."""


@dataclass(frozen=True)
class Peer:
    """A peer's backlog size, its fastest configuration on two cores, and the configurations that ``--pools`` tries."""

    ratio: str
    """The name under which our rate is reported, relative to this peer's."""
    describe: Callable[..., Contender]
    mails: int
    best: Sequence[object]
    candidates: Sequence[Sequence[object]]


# post_office prepares a whole batch before it sends any of it, so one batch must fit in the unmeasured first tenth.
PEERS: Final = {
    "celery": Peer("vs_plain_celery", contenders.plain_celery, 3000, CeleryPool("solo", 1, workers=3), CELERY_POOLS),
    "mime": Peer(
        "vs_celery_with_mime", contenders.celery_with_mime, 6000, CeleryPool("solo", 1, workers=2), CELERY_POOLS
    ),
    "our-parts": Peer(
        "vs_celery_with_our_parts",
        contenders.celery_with_our_parts,
        8000,
        CeleryPool("solo", 1, workers=2),
        CELERY_POOLS,
    ),
    "post-office": Peer("vs_post_office", contenders.post_office, 10_000, (2, 1, 1000), POST_OFFICE_SETUPS),
    "prerendered": Peer(
        "vs_post_office_prerendered",
        partial(contenders.post_office, rendered=True),
        10_000,
        (2, 1, 1000),
        POST_OFFICE_SETUPS,
    ),
    "procrastinate": Peer("vs_procrastinate", contenders.procrastinate, 2000, (4, 4), PROCRASTINATE_SETUPS),
    "bare-loop": Peer("vs_bare_loop", contenders.bare_loop, 8000, (2,), ((1,), (2,), (3,), (4,))),
}
SLOW_PROVIDER: Final = "slow-provider"
"""Our own service, with a provider that takes ``LATENCY_MS``."""
CONTENDERS: Final = (*PEERS, SLOW_PROVIDER, "run")


def print_result(measured: Runner) -> None:
    """Print one contender's results."""
    print(
        f"{measured.name:<56}{measured.rate:6.0f}/s  "
        f"CPU per mail {measured.cpu_ms():5.2f} ms, workers {measured.worker_cpu_ms():5.2f}  "
        f"enqueue {1000 * measured.producer_seconds:.2f} ms",
        flush=True,
    )


def compare_pools(names: Iterable[str], scale: float) -> None:
    """Interleave the candidate configurations of each named peer, and print them with the fastest first."""
    for peer in (PEERS[name] for name in names):
        with ExitStack() as running:
            mails = round(peer.mails * scale)
            runners = [running.enter_context(runner(peer.describe(*setup), mails)) for setup in peer.candidates]
            race(runners)
            for each in sorted(runners, key=lambda each: each.rate, reverse=True):
                print_result(each)


def compute_ratios(mine: Runner, others: Mapping[str, Runner]) -> dict[str, float]:
    """Return the ratios that the given contenders allow."""
    ratios = {PEERS[name].ratio: mine.rate / each.rate for name, each in others.items() if name in PEERS}
    if "celery" in others:
        ratios["cpu_vs_plain_celery"] = mine.cpu_ms() / others["celery"].cpu_ms()
    if "post-office" in others and "prerendered" in others:
        fastest = max(others["post-office"].rate_with_producer, others["prerendered"].rate_with_producer)
        ratios["vs_post_office_tuned"] = mine.rate_with_producer / fastest
    if SLOW_PROVIDER in others:
        ratios["at_50_ms"] = others[SLOW_PROVIDER].rate / mine.rate
    if "run" in others:
        ratios["run_vs_dedicated_workers"] = others["run"].rate / mine.rate
        if "our-parts" in others:
            ratios["run_vs_celery_with_our_parts"] = others["run"].rate / others["our-parts"].rate
    return ratios


def measure(names: Collection[str], scale: float) -> dict[str, float]:
    """Run our service and the named contenders, and return the ratios."""
    with ExitStack() as running, ExitStack() as stopped_first:
        others: dict[str, Runner] = {}
        for name, peer in PEERS.items():
            if name in names:
                stack = running if name == "celery" else stopped_first
                others[name] = stack.enter_context(runner(peer.describe(*peer.best), round(peer.mails * scale)))
        # Start ours last, because the relay treats long-suspended workers as dead until their next heartbeat.
        if SLOW_PROVIDER in names:
            slow = runner(contenders.service(f"service, {LATENCY_MS} ms"), round(9000 * scale), latency_ms=LATENCY_MS)
            others[SLOW_PROVIDER] = stopped_first.enter_context(slow)
        if "run" in names:
            others["run"] = stopped_first.enter_context(runner(contenders.describe_run(), round(9000 * scale)))
        mine = running.enter_context(runner(contenders.service(), round(MAILS * scale)))
        runners = [mine, *others.values()]
        race(runners)
        for each in runners:
            print_result(each)
        ratios = compute_ratios(mine, others)
        # Stop the other contenders, because libraries shared with them would only be counted in part.
        stopped_first.close()
        if "celery" in others:
            mine_bytes, plain_bytes = mine.pss_bytes(), others["celery"].pss_bytes()
            print(f"worker memory: {mine_bytes / 1e6:.0f} MB, plain Celery {plain_bytes / 1e6:.0f} MB", flush=True)
            ratios["memory_vs_plain_celery"] = mine_bytes / plain_bytes
        sending_ms = mine.cpu_ms()
        indexing_ms = mine.measure_indexing_ms()
        return ratios | {"indexing_cpu_ms": indexing_ms, "cpu_ms_with_indexing": sending_ms + indexing_ms}


def main(arguments: list[str] | None = None) -> int:
    """Run the benchmark, and return its exit code."""
    options = build_parser("send", "Compare email throughput with plain Celery and other outboxes.")
    options.add_argument("--scale", type=float, default=1.0, help="backlog size factor; below 1 for a quick run")
    mode = options.add_mutually_exclusive_group()
    mode.add_argument(
        "--pools", nargs="*", choices=PEERS, help="only find the fastest configuration of these peers (default: all)"
    )
    mode.add_argument("--only", nargs="+", choices=CONTENDERS, help="only compare with these contenders")
    mode.add_argument("--against", metavar="COMMIT", help="only compare the working tree with this commit")
    args = options.parse_args(arguments)
    if args.against is not None:
        count = round(MAILS * args.scale)
        workload = Workload(
            contenders.service(), "enqueue_many", "email_messages", contenders.build_message_requests, count
        )
        return compare_versions("send", workload, args.against, print_result, as_json=args.json, scale=args.scale)
    if args.pools is not None:
        compare_pools(args.pools or PEERS, args.scale)
        return 0
    ratios = measure(args.only or CONTENDERS, args.scale)
    targets = TARGETS
    if args.only:
        targets = {name: target for name, target in TARGETS.items() if name in ratios}
    return report("send", ratios, targets, as_json=args.json, full_size=args.scale >= 1)


if __name__ == "__main__":
    sys.exit(main())
