"""Provider faults: account-level rejections, throttling and failover."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final

import psycopg

from outbox_mail.errors import NotFoundError
from outbox_mail.operations.holds.pause_resume import resume
from outbox_mail.operations.holds.scope import HoldScope
from outbox_mail.testing.apis.postmark import build_error_response
from outbox_mail.testing.apis.server import Reply
from outbox_mail.testing.sink import Fault as SinkFault
from outbox_mail.testing.sink import FaultAction, SmtpStep
from tests.support.soak.cluster import Cluster
from tests.support.soak.configuration import MAX_IN_FLIGHT
from tests.support.soak.faults.base import define_fault, without_urgent_limit
from tests.support.soak.faults.smtp import stop_smtp_server

_TIMEOUT_SECONDS: Final = 60.0


@contextmanager
def _reject_smtp(
    cluster: Cluster, *, at: SmtpStep, reply: bytes, opens_circuit: bool = True, needs_resume: bool = False
) -> Iterator[None]:
    """Reject all email. With ``opens_circuit``, continue at least until the circuit breaker opens.

    With ``needs_resume``, resume the provider afterwards as an operator would, because its next probe is far off.
    """
    rejection = SinkFault(at, FaultAction.REPLY, reply + b"\r\n", times=None)
    cluster.sink.behaviour.faults.append(rejection)
    try:
        if opens_circuit:
            _wait_for_open_circuit(cluster, "smtp")
        yield
    finally:
        cluster.sink.behaviour.faults.remove(rejection)
        if needs_resume:
            with suppress(NotFoundError), psycopg.connect(cluster.postgres.url, autocommit=True) as connection:
                resume(connection, HoldScope.PROVIDER, "smtp")


@contextmanager
def _reject_api(cluster: Cluster, *, reply: Reply, opens_circuit: bool = True) -> Iterator[None]:
    """Respond with ``reply`` to every request. With ``opens_circuit``, wait until the circuit breaker opens."""
    cluster.api.always = reply
    try:
        if opens_circuit:
            _wait_for_open_circuit(cluster, "api")
        yield
    finally:
        cluster.api.always = None


def _wait_for_open_circuit(cluster: Cluster, provider: str) -> None:
    held = "SELECT FROM outbox_holds WHERE value = %s AND kind = 'breaker' AND until IS NULL"
    cluster.wait_until(
        lambda: cluster.query(held, [provider]), _TIMEOUT_SECONDS, f"the circuit breaker of {provider} opens"
    )


@contextmanager
def _fail_over(cluster: Cluster, *, primary: str, fallback: str) -> Iterator[None]:
    """Keep the primary provider down until the fallback has delivered a batch of its email."""
    with (
        stop_smtp_server(cluster) if primary == "smtp" else _reject_api(cluster, reply=Reply(503), opens_circuit=False)
    ):
        ids = cluster.emails.enqueue_batch([f"{primary}_first"] * 10, expected_provider=fallback)
        cluster.wait_until(
            lambda: not ids & cluster.find_unfinished_emails(), _TIMEOUT_SECONDS, f"email fails over to {fallback}"
        )
        yield


FAILOVER_FAULTS: Final = (
    define_fault(
        "failover from SMTP to the API",
        _fail_over,
        MAX_IN_FLIGHT,
        costs_attempts=True,
        needs_api=True,
        urgent_limit_seconds=None,
        primary="smtp",
        fallback="api",
    ),
    define_fault("failover from the API to SMTP", _fail_over, needs_api=True, primary="api", fallback="smtp"),
)

_SMTP_REJECTIONS: Final = without_urgent_limit(
    define_fault(
        "SMTP: daily quota exceeded",
        _reject_smtp,
        needs_traffic=True,
        at=SmtpStep.END,
        reply=b"550 5.4.5 Daily user sending limit exceeded",
        needs_resume=True,
    ),
    define_fault(
        "SMTP: From address not allowed",
        _reject_smtp,
        needs_traffic=True,
        at=SmtpStep.END,
        reply=b"554 5.2.252 SendAsDenied; shop@example.com not allowed to send as orders@example.com",
    ),
    *(
        # Attempts count until other emails show that the provider is at fault.
        define_fault(f"SMTP: {name}", _reject_smtp, needs_traffic=True, costs_attempts=True, at=at, reply=reply)
        for name, at, reply in (
            ("authentication required", SmtpStep.RCPT, b"554 5.7.1 <ada@example.com>: Relay access denied"),
            ("unrecognised rejection of all email", SmtpStep.END, b"550 5.9.9 the stars are against it"),
        )
    ),
    *(
        define_fault(f"SMTP: {name}", _reject_smtp, at=SmtpStep.MAIL, reply=reply, opens_circuit=False)
        for name, reply in (
            ("volume limit", b"450 4.7.1 Error: too much mail from 127.0.0.1"),
            ("rate limit", b"454 Throttling failure: Maximum sending rate exceeded."),
        )
    ),
)
PROVIDER_FAULTS: Final = (
    *_SMTP_REJECTIONS,
    define_fault(
        "API: 429", _reject_api, needs_api=True, reply=Reply(429, b"", {"Retry-After": "1"}), opens_circuit=False
    ),
    # A single email can cause a 500.
    define_fault(
        "API: 500", _reject_api, needs_api=True, needs_traffic=True, costs_attempts=True, reply=Reply(500, b"<html>")
    ),
    define_fault("API: 503", _reject_api, needs_api=True, needs_traffic=True, reply=Reply(503)),
    define_fault(
        "API: no credits",
        _reject_api,
        needs_api=True,
        needs_traffic=True,
        reply=build_error_response(405, "Not allowed to send: you have no credits."),
    ),
)
