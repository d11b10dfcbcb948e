"""Rate limits that the service must learn while it has a backlog."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final
from uuid import UUID

from outbox_mail.constants import Priority
from outbox_mail.testing.apis.server import Reply
from tests.support.soak.cluster import Cluster
from tests.support.soak.faults.base import define_fault
from tests.support.soak.faults.receivers import emit_event_backlog
from tests.support.soak.rate_limits import LimitedApiServer, SmtpRateLimit, TokenBucket

_SMTP_RATE: Final = 35
_API_RATE: Final = 8
_RECEIVER_RATE: Final = 15
_API_BACKLOG: Final = 40
_LIMIT_SECONDS: Final = 8.0


def _require_backlog(cluster: Cluster, ids: set[UUID]) -> None:
    """Fail unless the database shows the backlog as waiting. The steady traffic alone may never reach a limit."""
    if not ids & cluster.find_unfinished():
        raise AssertionError("no backlog is waiting behind the limit")


@contextmanager
def _limit_smtp_rate(cluster: Cluster) -> Iterator[None]:
    limit = SmtpRateLimit(TokenBucket(_SMTP_RATE))
    # The promise does not cover the wait behind other urgent email.
    cluster.emails.priorities = [Priority.NORMAL, Priority.BULK]
    cluster.sink.behaviour.faults.append(limit)
    try:
        _require_backlog(cluster, cluster.emails.enqueue_backlog())
        yield
    finally:
        cluster.sink.behaviour.faults.remove(limit)
        cluster.emails.priorities = list(Priority)


@contextmanager
def _limit_http_rate(server: LimitedApiServer, rate_per_second: float, refusal: Reply) -> Iterator[None]:
    server.refusal, server.rate_limit = refusal, TokenBucket(rate_per_second)
    try:
        yield
    finally:
        server.rate_limit = None


@contextmanager
def _limit_api_rate(cluster: Cluster) -> Iterator[None]:
    with _limit_http_rate(cluster.api, _API_RATE, Reply(429, b"", {"Retry-After": "1"})):
        _require_backlog(cluster, cluster.emails.enqueue_batch(["api"] * _API_BACKLOG))
        yield


@contextmanager
def _limit_receiver_rate(cluster: Cluster) -> Iterator[None]:
    with _limit_http_rate(cluster.destinations.receivers["warehouse"], _RECEIVER_RATE, Reply(429)):
        _require_backlog(cluster, emit_event_backlog(cluster))
        yield


# None of these weakens the promise for urgent email, because the SMTP server states no pause.
THROTTLING_FAULTS: Final = (
    define_fault(f"SMTP throttles to {_SMTP_RATE} a second", _limit_smtp_rate, min_seconds=_LIMIT_SECONDS),
    define_fault(
        f"API throttles to {_API_RATE} a second",
        _limit_api_rate,
        min_seconds=_LIMIT_SECONDS,
        needs_traffic=True,
        needs_api=True,
    ),
    define_fault(
        f"receiver throttles to {_RECEIVER_RATE} a second",
        _limit_receiver_rate,
        min_seconds=_LIMIT_SECONDS,
        needs_traffic=True,
    ),
)
