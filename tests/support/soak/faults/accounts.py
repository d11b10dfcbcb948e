"""Faults that break one account's email and events. Each lasts until the healthy accounts have sent past it."""

import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Final

from outbox_mail.events.outbox import EVENTS
from outbox_mail.mail.outbox import MAIL
from outbox_mail.testing.sink import Fault as SinkFault
from outbox_mail.testing.sink import FaultAction, SmtpStep
from tests.support.soak.accounts import DESTINATION, HANGING, HEALTHY_ACCOUNTS, REVOKED, THROTTLED, Accounts, Tenant
from tests.support.soak.cluster import Cluster
from tests.support.soak.faults.base import define_fault
from tests.support.soak.rate_limits import SmtpRateLimit, TokenBucket

_BACKLOG: Final = 14
"""More than the threads that one account has in all processes together."""
_RATE: Final = 10
"""A learned limit outlasts the fault, so a much lower rate would use up the time allowed for recovery."""
_ROUNDS: Final = 10
"""The healthy batches of a fault that runs alone. A single one may miss the processes that have the backlog."""
_TIMEOUT_SECONDS: Final = 90.0
_BREAKERS_SQL: Final = " UNION ALL ".join(
    f"SELECT value, id FROM {outbox.holds} WHERE kind = 'breaker' AND value = ANY (%(names)s)"
    for outbox in (MAIL, EVENTS)
)
_HEALTHY_NAMES: Final = [
    provider + suffix
    for provider in ("account", DESTINATION)
    for suffix in ("", "/", *(f"/{account}" for account in HEALTHY_ACCOUNTS))
]
"""The stored names of the healthy accounts' providers, and of those that all accounts would share."""
_HasStruck = Callable[[], bool]
"""Returns True once the mail server has failed an email."""


@contextmanager
def _inject_smtp_fault(tenant: Tenant, fault: SinkFault) -> Iterator[None]:
    tenant.sink.behaviour.faults.append(fault)
    try:
        yield
    finally:
        tenant.sink.behaviour.faults.remove(fault)


@contextmanager
def _revoke_token(accounts: Accounts, tenant: Tenant) -> Iterator[_HasStruck]:
    """Require a new token, which the workers must find by themselves once the tenant has saved it."""
    refused_logins = tenant.refused_logins
    tenant.replace_token()
    try:
        # An open connection stays logged in, so close it after its next email.
        with _inject_smtp_fault(tenant, SinkFault(SmtpStep.REPLIED, FaultAction.CLOSE, times=None)):
            yield lambda: tenant.refused_logins > refused_logins
    finally:
        accounts.save_settings()


@contextmanager
def _hang(_accounts: Accounts, tenant: Tenant) -> Iterator[_HasStruck]:
    """Stop responding before a message is accepted, so that there is no excuse for a duplicate."""
    silence = SinkFault(SmtpStep.MAIL, FaultAction.SILENCE, times=None)
    tenant.api_responds.clear()
    try:
        with _inject_smtp_fault(tenant, silence):
            yield lambda: silence.struck > 0
    finally:
        tenant.api_responds.set()


@contextmanager
def _throttle(_accounts: Accounts, tenant: Tenant) -> Iterator[_HasStruck]:
    # On a busy machine, the workers may never reach the rate by themselves.
    smtp_limit, tenant.api_limit = _ExhaustedBucket(_RATE), _ExhaustedBucket(_RATE)
    try:
        with _inject_smtp_fault(tenant, SmtpRateLimit(smtp_limit)):
            yield lambda: smtp_limit.refusals > 0
    finally:
        tenant.api_limit = None


class _ExhaustedBucket(TokenBucket):
    """Refuses its first request, whenever that comes."""

    def take(self) -> bool:
        if self.refusals:
            return super().take()
        self.refusals = 1
        return False


@contextmanager
def _break_account(
    cluster: Cluster, *, account: str, how: Callable[[Accounts, Tenant], AbstractContextManager[_HasStruck]]
) -> Iterator[None]:
    """Break an account that has a backlog. The runner then requires that backlog to be sent after the repair."""
    tenant = cluster.accounts.tenants[account]
    refused_requests = tenant.refused_requests
    # An earlier fault may have opened a healthy account's breaker, as when a frozen worker's connection timed out.
    earlier_breakers = _find_healthy_breakers(cluster)
    with how(cluster.accounts, tenant) as has_struck:
        cluster.account_traffic.commit_batch([account] * _BACKLOG)
        cluster.wait_until(
            lambda: has_struck() and tenant.refused_requests > refused_requests,
            _TIMEOUT_SECONDS,
            f"an email and an event of the account {account} meet the fault",
        )
        for _ in range(_ROUNDS if cluster.active_faults == 1 else 1):
            send_for_healthy_accounts(cluster, earlier_breakers)
        yield


def send_for_healthy_accounts(cluster: Cluster, earlier_breakers: set[tuple[str, int]]) -> None:
    """Deliver messages of the healthy accounts, and record the delay. Raise ``AssertionError`` if they are held."""
    ids = cluster.account_traffic.commit_batch(HEALTHY_ACCOUNTS * 2)
    committed_at = time.monotonic()

    def are_sent() -> bool:
        if opened := _find_healthy_breakers(cluster) - earlier_breakers:
            raise AssertionError(f"healthy accounts are held by the breakers of {sorted(name for name, _ in opened)}")
        return not ids & cluster.find_unfinished()

    cluster.wait_until(are_sent, _TIMEOUT_SECONDS, "the healthy accounts' messages are sent")
    cluster.accounts.healthy_delays_seconds.append(time.monotonic() - committed_at)


def _find_healthy_breakers(cluster: Cluster) -> set[tuple[str, int]]:
    return set(cluster.query(_BREAKERS_SQL, {"names": _HEALTHY_NAMES}))


# None of these allows a duplicate, or weakens the promise for urgent email.
ACCOUNT_FAULTS: Final = (
    define_fault("account's token revoked", _break_account, needs_traffic=True, account=REVOKED, how=_revoke_token),
    define_fault(
        "account's servers hang", _break_account, needs_traffic=True, costs_attempts=True, account=HANGING, how=_hang
    ),
    define_fault(
        f"account throttled to {_RATE} a second", _break_account, needs_traffic=True, account=THROTTLED, how=_throttle
    ),
)
