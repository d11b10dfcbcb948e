"""SMTP server faults: outages, dropped connections and session limits."""

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from typing import Any, Final

from outbox_mail.constants import Priority
from outbox_mail.testing.sink import Fault as SinkFault
from outbox_mail.testing.sink import FaultAction, SmtpStep
from tests.support.soak.cluster import Cluster
from tests.support.soak.configuration import MAX_IN_FLIGHT
from tests.support.soak.faults.base import IsFinished, define_fault, without_urgent_limit
from tests.support.soak.faults.processes import shut_down
from tests.support.soak.faults.servers import disrupt_network
from tests.support.soak.urgent_checks import PROMISE_SECONDS

_REPEATS: Final = 4
"""Default number of times the server misbehaves during one fault."""
_TRIGGER_SECONDS: Final = 20.0
_HANDSHAKE: Final = (SmtpStep.CONNECT, SmtpStep.EHLO, SmtpStep.STARTTLS, SmtpStep.AUTH)
_421: Final = b"421 4.3.2 closing\r\n"
_SLOT_SECONDS: Final = 0.5
"""The time that the server takes for an email while it limits connections during a backlog."""
_BACKLOG_SECONDS: Final = 8.0
_DRAIN_SECONDS: Final = 90.0


@contextmanager
def stop_smtp_server(cluster: Cluster) -> Iterator[None]:
    """Stop the SMTP server for the duration of the context."""
    cluster.sink.stop()
    try:
        yield
    finally:
        cluster.sink.start()


@contextmanager
def _misbehave(
    cluster: Cluster, *, at: SmtpStep, way: FaultAction, reply: bytes = b"", times: int | None = _REPEATS
) -> Iterator[IsFinished]:
    """Make the server misbehave at least once and at most ``times`` times (None for no limit)."""
    injected = SinkFault(at, way, reply, times=times)
    faults = [injected]
    if at in _HANDSHAKE:
        # Connections are reused, so close them to force new handshakes.
        faults.append(SinkFault(SmtpStep.REPLIED, FaultAction.CLOSE, times=None))
    cluster.sink.behaviour.faults += faults
    # Workers send QUIT when they shut down.
    try:
        with shut_down(cluster, kind="worker") if at is SmtpStep.QUIT else nullcontext():
            yield lambda: injected.struck == times
        if cluster.active_faults == 1:  # a concurrent fault may block all email
            cluster.wait_until(lambda: injected.struck, _TRIGGER_SECONDS, f"the SMTP server misbehaves at {at}")
    finally:
        for fault in faults:
            cluster.sink.behaviour.faults.remove(fault)


@contextmanager
def _apply_limits(cluster: Cluster, **limits: Any) -> Iterator[None]:
    """Apply limits, given as attributes of the sink's ``SinkBehaviour``."""
    behaviour = cluster.sink.behaviour
    before = {name: getattr(behaviour, name) for name in limits}
    # Some limits apply to new connections only, so close the open ones after their next email.
    disconnect = SinkFault(SmtpStep.REPLIED, FaultAction.CLOSE, times=len(cluster.sink.placed))
    behaviour.faults.append(disconnect)
    for name, value in limits.items():
        setattr(behaviour, name, value)
    try:
        yield
    finally:
        behaviour.faults.remove(disconnect)
        for name, value in before.items():
            setattr(behaviour, name, value)


@contextmanager
def _limit_connections_during_backlog(cluster: Cluster) -> Iterator[None]:
    """Allow three slow connections, for which bulk email competes with the urgent email."""
    # The HIGH share of the steady traffic alone would be more than the server accepts.
    cluster.emails.priorities = [Priority.NORMAL, Priority.BULK]
    try:
        with _apply_limits(cluster, connections=3, latency_seconds=_SLOT_SECONDS):
            cluster.emails.enqueue_backlog()
            yield
            if cluster.active_faults == 1:  # a concurrent fault may block all email
                _drain_backlog(cluster)
    finally:
        cluster.emails.priorities = list(Priority)


def _drain_backlog(cluster: Cluster) -> None:
    """Send the backlog at full speed before the limit ends. Otherwise every thread would then connect at once."""
    cluster.sink.behaviour.latency_seconds = 0.0
    waiting = cluster.find_unfinished_emails()
    cluster.wait_until(lambda: not waiting & cluster.find_unfinished_emails(), _DRAIN_SECONDS, "the backlog is sent")


CONNECTION_LIMIT_FAULT: Final = define_fault(
    "SMTP limit: 3 slow connections during a bulk backlog",
    _limit_connections_during_backlog,
    min_seconds=_BACKLOG_SECONDS,
    urgent_limit_seconds=PROMISE_SECONDS + _SLOT_SECONDS,
)
_FAILURES: Final = without_urgent_limit(
    define_fault("SMTP server down", stop_smtp_server, MAX_IN_FLIGHT, costs_attempts=True),
    define_fault(
        "SMTP connections cut", disrupt_network, 2 * MAX_IN_FLIGHT, costs_attempts=True, server="smtp", mode="cut"
    ),
    define_fault("SMTP half-open", disrupt_network, MAX_IN_FLIGHT, costs_attempts=True, server="smtp", mode="stall"),
    define_fault("SMTP slow", disrupt_network, server="smtp", mode="slow"),
    define_fault(
        "SMTP drops connections immediately", _misbehave, at=SmtpStep.CONNECT, way=FaultAction.CLOSE, times=None
    ),
    define_fault(
        "SMTP rejects every connection",
        _misbehave,
        at=SmtpStep.CONNECT,
        way=FaultAction.REPLY_AND_CLOSE,
        reply=b"554 5.3.2 no service for you\r\n",
        times=None,
    ),
    *(
        # Two disconnects at the same recipient may be attributed to that recipient.
        define_fault(
            f"SMTP 421 at {step}",
            _misbehave,
            costs_attempts=step is SmtpStep.RCPT,
            at=step,
            way=FaultAction.REPLY_AND_CLOSE,
            reply=_421,
        )
        for step in (
            *_HANDSHAKE,
            SmtpStep.NOOP,
            SmtpStep.RSET,
            SmtpStep.MAIL,
            SmtpStep.RCPT,
            SmtpStep.DATA,
            SmtpStep.END,
        )
    ),
    define_fault("SMTP silent after DATA", _misbehave, at=SmtpStep.END, way=FaultAction.SILENCE),
    define_fault(
        "SMTP drops in the middle of DATA", _misbehave, costs_attempts=True, at=SmtpStep.BODY, way=FaultAction.CLOSE
    ),
    define_fault("SMTP drops before it accepts", _misbehave, at=SmtpStep.END, way=FaultAction.CLOSE),
    define_fault(
        "SMTP accepts, then stops responding", _misbehave, _REPEATS, at=SmtpStep.ACCEPTED, way=FaultAction.SILENCE
    ),
    define_fault(
        "SMTP accepts, then drops without a reply", _misbehave, _REPEATS, at=SmtpStep.ACCEPTED, way=FaultAction.CLOSE
    ),
    define_fault("SMTP drops after its reply", _misbehave, at=SmtpStep.REPLIED, way=FaultAction.CLOSE),
    define_fault(
        "SMTP fails on QUIT",
        _misbehave,
        needs_traffic=True,
        other_components=("worker",),
        at=SmtpStep.QUIT,
        way=FaultAction.CLOSE,
        times=None,
    ),
)
SMTP_FAULTS: Final = (
    *_FAILURES,
    define_fault("SMTP limit: 3 connections", _apply_limits, connections=3),
    define_fault("SMTP limit: 3 logins", _apply_limits, connections=3, place_taken_at=SmtpStep.AUTH),
    define_fault("SMTP limit: 3 sending connections", _apply_limits, connections=3, place_taken_at=SmtpStep.DATA),
    define_fault("SMTP limit: 2 recipients per email", _apply_limits, recipients_per_mail=2),
    define_fault("SMTP limit: 2 recipients per connection", _apply_limits, recipients_per_connection=2),
    define_fault("SMTP limit: 2 errors per connection", _apply_limits, errors=(1, 1), error_seconds=0.1),
)
