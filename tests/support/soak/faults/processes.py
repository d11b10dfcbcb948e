"""Process faults: crashes, freezes, graceful shutdowns and clock skew."""

import os
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Final

import psycopg

from outbox_mail.mail.outbox import MAIL
from outbox_mail.testing.sink import Fault as SinkFault
from outbox_mail.testing.sink import FaultAction, SmtpStep
from tests.support.crash import Point
from tests.support.leases import claim_message
from tests.support.proxy import Proxy
from tests.support.soak.cluster import Cluster
from tests.support.soak.configuration import BACKLOG, CONCURRENCY, LEASE_SECONDS
from tests.support.soak.faults.base import Fault, IsFinished, define_fault
from tests.support.soak.faults.receivers import emit_event_backlog
from tests.support.soak.urgent_checks import FAILING_WORKER_LIMIT_SECONDS, NORMAL_LIMIT_SECONDS

_CRASH_SECONDS: Final = 120.0
_CLOCK_SKEW_SECONDS: Final = 600
_DATABASE_DELAY_SECONDS: Final = 0.1
_GROUP_COMMIT_WAIT_SECONDS: Final = 2.0
_POLL_SECONDS: Final = 0.2
_SLOW_CALL_DELAY_SECONDS: Final = 1.5
"""Added to the request and to the response, so that a call outlasts the promise for urgent email."""
_Child = subprocess.Popen[bytes]


@contextmanager
def _kill(cluster: Cluster, *, kind: str) -> Iterator[None]:
    cluster.wait_for_sending()
    child = cluster.running[kind][0]
    child.kill()
    child.wait()
    cluster.record_kill(kind)
    yield
    cluster.replace(kind, child)


@contextmanager
def _kill_during_slow_calls(cluster: Cluster) -> Iterator[None]:
    """Kill a worker that is calling a slow destination, which stays slow while those calls are repeated."""
    proxy = cluster.destinations.proxies["warehouse"]
    proxy.slow(_SLOW_CALL_DELAY_SECONDS)
    try:
        emit_event_backlog(cluster)
        # One process has a quarter of its threads for a destination, so this takes more than two of the three.
        sending = "SELECT FROM outbox_event_deliveries WHERE status = 'SENDING' AND destination = 'warehouse'"
        cluster.wait_until(
            lambda: len(cluster.query(sending)) > CONCURRENCY / 2, _CRASH_SECONDS, "every worker has slow calls"
        )
        with _kill(cluster, kind="worker"):
            yield
    finally:
        proxy.heal()


@contextmanager
def _cut_off_from_database(cluster: Cluster) -> Iterator[None]:
    """Add a worker that loses its connection to PostgreSQL, but can still take ids from Redis."""
    with Proxy(cluster.proxies["worker", "postgres"].url) as proxy:
        child = cluster.deployments["worker"].start(
            *cluster.build_arguments("worker"), OUTBOX_MAIL_DATABASE_URL=proxy.url
        )
        cluster.wait_until(lambda: cluster.has_heartbeat(child), _CRASH_SECONDS, "the extra worker sends a heartbeat")
        proxy.refuse()
        try:
            yield
        finally:
            proxy.heal()
        cluster.terminate("worker", child)


@contextmanager
def _wait_for_crash(
    cluster: Cluster, child: _Child, *, kind: str, point: Point, provoke: Callable[[Cluster, _Child], None] | None
) -> Iterator[IsFinished]:
    """Wait until an extra process kills itself at ``point``.

    ``provoke`` is called repeatedly, for points that normal traffic does not reach.
    """
    give_up_at = time.monotonic() + _CRASH_SECONDS
    while (code := child.poll()) is None:
        if time.monotonic() > give_up_at:
            child.kill()
            child.wait()
            raise TimeoutError(f"no {kind} reached {point}: {cluster.deployments[kind].log(child)[-2000:]}")
        if provoke:
            provoke(cluster, child)
        time.sleep(_POLL_SECONDS)
    if code != -signal.SIGKILL:
        raise AssertionError(f"{kind} exited with {code}: {cluster.deployments[kind].log(child)[-2000:]}")
    cluster.record_kill(kind)
    yield lambda: True


def _abandon_claim(cluster: Cluster, _child: _Child) -> None:
    """Claim an email and backdate its lease, so that the next reaper run recovers it."""
    with psycopg.connect(cluster.postgres.url, autocommit=True) as connection:
        # An email whose lease kept expiring would rightly fail as poison, so none is abandoned twice.
        newest = "SELECT id FROM email_messages WHERE status = 'PENDING' AND reap_count = 0 ORDER BY id DESC LIMIT 5"
        for (id_,) in cluster.query(newest):
            if claim_message(connection, MAIL, id_, provider="smtp"):
                connection.execute(
                    "UPDATE email_messages SET locked_at = now() - interval '1 hour' WHERE id = %s", [id_]
                )
                return


def _maintain_backlog(cluster: Cluster, child: _Child) -> None:
    """Keep enough email waiting that tasks carry several ids and SENT is committed with the next claim."""
    if cluster.has_heartbeat(child) and len(cluster.find_unfinished_emails()) < BACKLOG / 4:
        cluster.emails.enqueue_backlog()


def _provoke_group_commit(cluster: Cluster, child: _Child) -> None:
    """Slow the database down, so that several threads record SENT in one statement."""
    _maintain_backlog(cluster, child)
    if cluster.has_heartbeat(child):
        database = cluster.proxies["worker", "postgres"]
        database.slow(_DATABASE_DELAY_SECONDS)
        with suppress(subprocess.TimeoutExpired):
            child.wait(_GROUP_COMMIT_WAIT_SECONDS)
        database.slow(0.0)


@contextmanager
def _freeze(cluster: Cluster, *, kind: str) -> Iterator[None]:
    """Suspend a process, as if its virtual machine were paused."""
    cluster.wait_for_sending()
    child = cluster.running[kind][0]
    # The process leads its own group, which includes any prefork children.
    os.killpg(child.pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.killpg(child.pid, signal.SIGCONT)


@contextmanager
def shut_down(cluster: Cluster, *, kind: str) -> Iterator[None]:
    """Shut a process down gracefully, and replace it when the fault ends."""
    cluster.wait_for_sending()
    child = cluster.running[kind][0]
    cluster.terminate(kind, child)
    yield
    cluster.replace(kind, child)


@contextmanager
def _skew_clocks(cluster: Cluster, *, offset_seconds: int) -> Iterator[None]:
    """Add processes with a skewed clock, which exchange Celery countdowns with the others."""
    children = [
        (kind, cluster.launch(kind, "--clock-seconds", str(offset_seconds))) for kind in ("worker", "relay", "run")
    ]
    # Only a deferral after the body is attributed to the email and retried with a countdown.
    deferral = SinkFault(SmtpStep.END, FaultAction.REPLY, b"451 4.3.0 later\r\n", times=10)
    cluster.wait_until(
        lambda: cluster.has_heartbeat(children[0][1]), _CRASH_SECONDS, "the worker with clock skew sends a heartbeat"
    )
    cluster.sink.behaviour.faults.append(deferral)
    try:
        yield
    finally:
        cluster.sink.behaviour.faults.remove(deferral)
    for kind, child in children:
        cluster.terminate(kind, child)


def _define_crash(
    name: str,
    max_duplicates: int = 0,
    *,
    kind: str,
    point: Point,
    provoke: Callable[[Cluster, _Child], None] | None = None,
    urgent_limit_seconds: float | None = NORMAL_LIMIT_SECONDS,
) -> Fault:
    """Define a fault in which an extra process dies at ``point``."""
    return Fault(
        name,
        lambda cluster, victim: _wait_for_crash(cluster, victim, kind=kind, point=point, provoke=provoke),
        max_duplicates,
        needs_traffic=True,
        victim=(kind, "--at", point),
        urgent_limit_seconds=urgent_limit_seconds,
    )


SLOW_CALLS_FAULT: Final = define_fault(
    "worker killed with slow calls in flight",
    _kill_during_slow_calls,
    CONCURRENCY,
    LEASE_SECONDS + 5.0,
    needs_traffic=True,
)
# It outlasts the limit, so the other workers must send the ids that this one took.
CUT_OFF_FAULT: Final = define_fault(
    "worker loses PostgreSQL and keeps Redis",
    _cut_off_from_database,
    CONCURRENCY,
    FAILING_WORKER_LIMIT_SECONDS + 2.0,
    needs_traffic=True,
    urgent_limit_seconds=FAILING_WORKER_LIMIT_SECONDS,
)
PROCESS_FAULTS: Final = (
    define_fault("worker killed", _kill, CONCURRENCY, needs_traffic=True, kind="worker"),
    *(
        _define_crash(f"worker killed: {point.replace('_', ' ')}", CONCURRENCY, kind="worker", point=point)
        for point in (Point.CLAIMED, Point.COMPOSED, Point.IN_DATA, Point.ACCEPTED, Point.SENT)
    ),
    # Every thread in this group or the next may have an email between acceptance and SENT.
    # These two faults slow PostgreSQL down for every worker, so urgent email has no limit.
    _define_crash(
        "worker killed: several accepted, none SENT",
        CONCURRENCY,
        kind="worker",
        point=Point.GROUP_ACCEPTED,
        provoke=_provoke_group_commit,
        urgent_limit_seconds=None,
    ),
    _define_crash(
        "worker killed: several SENT by one statement",
        CONCURRENCY,
        kind="worker",
        point=Point.GROUP_SENT,
        provoke=_provoke_group_commit,
        urgent_limit_seconds=None,
    ),
    _define_crash("worker killed: reaped", CONCURRENCY, kind="worker", point=Point.REAPED, provoke=_abandon_claim),
    define_fault(
        "worker frozen beyond its lease",
        _freeze,
        CONCURRENCY,
        LEASE_SECONDS + 2.0,
        needs_traffic=True,
        urgent_limit_seconds=FAILING_WORKER_LIMIT_SECONDS,
        kind="worker",
    ),
    define_fault("worker shut down while sending", shut_down, needs_traffic=True, kind="worker"),
    *(
        define_fault(
            f"worker, relay and run with a clock 10 minutes {mode}",
            _skew_clocks,
            needs_traffic=True,
            costs_attempts=True,
            offset_seconds=offset_seconds,
        )
        for mode, offset_seconds in (("fast", _CLOCK_SKEW_SECONDS), ("slow", -_CLOCK_SKEW_SECONDS))
    ),
    _define_crash("worker killed: an event accepted, not SENT", CONCURRENCY, kind="worker", point=Point.EVENT_ACCEPTED),
    _define_crash("worker killed: an event consumed, not SENT", CONCURRENCY, kind="worker", point=Point.CONSUMED),
    define_fault("relay killed", _kill, needs_traffic=True, kind="relay"),
    _define_crash("relay killed between publish and mark", kind="relay", point=Point.PUBLISHED),
    _define_crash("relay killed after the mark", kind="relay", point=Point.MARKED),
    _define_crash("relay killed after it routed events", kind="relay", point=Point.ROUTED),
    # The promise needs a working relay. A frozen one keeps its rows locked until PostgreSQL ends its transaction.
    define_fault("relay frozen", _freeze, needs_traffic=True, urgent_limit_seconds=None, kind="relay"),
    define_fault("relay shut down", shut_down, needs_traffic=True, kind="relay"),
    define_fault("beat killed", _kill, needs_traffic=True, kind="beat"),
    define_fault("run killed", _kill, CONCURRENCY, needs_traffic=True, kind="run"),
    _define_crash("run killed: accepted", CONCURRENCY, kind="run", point=Point.ACCEPTED),
    _define_crash("run killed between hand-over and mark", kind="run", point=Point.HANDED_OVER),
    define_fault(
        "run frozen beyond its lease",
        _freeze,
        CONCURRENCY,
        LEASE_SECONDS + 2.0,
        needs_traffic=True,
        urgent_limit_seconds=FAILING_WORKER_LIMIT_SECONDS,
        kind="run",
    ),
    define_fault("run shut down while sending", shut_down, needs_traffic=True, kind="run"),
)
