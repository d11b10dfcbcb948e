"""Implements rate and concurrency limiting in the memory of one process."""

import threading
import time
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from typing import Final, NamedTuple

from outbox_mail.constants import Priority
from outbox_mail.outbox.limits.rate_limits import RateLimits
from outbox_mail.outbox.policy.adaptive_limit import Estimate

BURST_SECONDS: Final = 0.01
"""How long unused rate-limit slots stay available, so that a brief gap in traffic does not reduce throughput."""
MAX_SEND_LAG_SECONDS: Final = 0.5
"""The maximum delay between a reservation and its send. New reservations wait while it is exceeded."""


class AppliedLimit(NamedTuple):
    """A rate or concurrency limit, as it applies to one message."""

    key: str
    """The provider's name, or ``@`` and the recipient domain."""
    domain: str | None
    """The recipient domain, or None for a provider's limit."""
    interval_seconds: float
    """The delay required before the next message, or 0 if the rate is unlimited."""
    concurrency: int | None = None
    is_early: bool = False
    """Whether the limit is applied before the claim. The rate is counted separately then and just before the send."""
    priority: int = Priority.NORMAL
    """A message that waits for a concurrency slot gets it ahead of the less urgent messages of other workers."""
    is_learned: bool = False
    """Whether the limit was learned. Without Redis, each process learns its own, so it is not divided into shares."""

    @property
    def rate_key(self) -> str:
        """The name under which the next free send time is stored."""
        return f"{self.key}:admission" if self.is_early else self.send_rate_key

    @property
    def send_rate_key(self) -> str:
        """The ``rate_key`` of the check just before the send."""
        return f"{self.key}:rate"


def make_domain_key(domain: str) -> str:
    """Return the key that identifies the rate limit of a recipient domain, such as ``@example.com``."""
    return f"@{domain}"


def find_applicable_limits(limits: RateLimits, provider: str, domains: Collection[str]) -> list[AppliedLimit]:
    """Return the limits that apply to a message sent through ``provider`` to recipients in ``domains``."""
    found = []
    limit = limits.providers.get(provider)
    if limit is not None:
        interval_seconds = limit.compute_interval_seconds(max(1, len(domains)))
        found.append(AppliedLimit(provider, None, interval_seconds, limit.concurrency))
    if limits.domains:
        for domain, recipients in Counter(domains).items():
            limit = limits.domains.get(domain)
            if limit is not None:
                interval_seconds = limit.compute_interval_seconds(recipients)
                found.append(AppliedLimit(make_domain_key(domain), domain, interval_seconds, limit.concurrency))
    return found


class SlotRequestResult(NamedTuple):
    """The rate limiter's response to a request to send one message.

    If ``taken`` is true, the caller may send after ``wait_seconds``. Otherwise the request was denied, and
    ``wait_seconds`` estimates when to try again (0 if unknown).
    """

    taken: bool
    wait_seconds: float
    gate: AppliedLimit | None = None
    """The limit that causes the wait, or None if the provider requested a pause."""


def compute_next_slot(now: float, free_at: float, interval_seconds: float) -> tuple[float, float]:
    """Reserve a send time using the generic cell rate algorithm (GCRA).

    ``free_at`` is the time at which all earlier reservations end. Returns ``(send_time, new_free_at)``.
    """
    at = max(now, free_at - BURST_SECONDS)
    return at, max(at, free_at) + interval_seconds


class LimitShare(NamedTuple):
    """One process's share of a rate or concurrency limit that is divided among several processes.

    For example, ``LimitShare(rank=0, of=4)`` is the share of the first of four processes.
    """

    rank: int
    of: int

    def compute_local_concurrency(self, concurrency: int) -> int:
        """Return how many concurrent sends this process may run, given the total ``concurrency`` limit.

        The result can be 0 if the number of processes exceeds the limit.
        """
        return concurrency // self.of + (self.rank < concurrency % self.of)


FULL_SHARE: Final = LimitShare(0, 1)
ShareLookup = Callable[[str], LimitShare]
"""Returns this process's share of the limit with a given ``AppliedLimit.key``."""
EstimateUpdate = Callable[[Estimate | None], Estimate | None]
"""Takes the estimate that other processes have stored, if any, and returns the new one. It may be called again."""


class LocalRateLimitStore:
    """An in-memory rate-limit store that enforces this process's ``share`` of each limit."""

    is_shared = False
    """Whether other processes see this process's slots."""

    def __init__(self, share: ShareLookup = lambda _: FULL_SHARE) -> None:
        self._share = share
        self._lock = threading.Lock()
        self._free_at: dict[str, float] = {}
        self._paused_until: dict[str, float] = {}
        self._in_flight: Counter[str] = Counter()

    def acquire(
        self,
        provider: str,
        applied_limits: Sequence[AppliedLimit],
        token: str,  # noqa: ARG002
        *,
        timeout_seconds: float,
    ) -> SlotRequestResult:
        """Reserve the earliest send time that all limits allow, unless it is more than ``timeout_seconds`` away.

        The result says whether the reservation succeeded and how long the caller must wait.
        """
        if not applied_limits and provider not in self._paused_until:
            return SlotRequestResult(True, 0.0)
        # Looking up a share may query PostgreSQL, so it happens outside the lock.
        shares = {limit.key: self._get_share(limit) for limit in applied_limits}
        with self._lock:
            now = time.monotonic()
            for limit in applied_limits:
                if limit.concurrency:
                    allowed = shares[limit.key].compute_local_concurrency(limit.concurrency)
                    if self._in_flight[limit.key] >= allowed:
                        return SlotRequestResult(False, 0.0, limit)
            start = max(now, self._paused_until.get(provider, 0.0))
            send_at = start
            slowest = None
            new_free_at = {}
            for limit in applied_limits:
                if limit.interval_seconds:
                    sendable_at = self._free_at.get(limit.send_rate_key, 0.0) - MAX_SEND_LAG_SECONDS
                    free_at = max(self._free_at.get(limit.rate_key, 0.0), sendable_at)
                    interval_seconds = limit.interval_seconds * shares[limit.key].of
                    slot_at, new_free_at[limit.rate_key] = compute_next_slot(start, free_at, interval_seconds)
                    if slot_at > send_at:
                        send_at, slowest = slot_at, limit
            if send_at - now > timeout_seconds:
                return SlotRequestResult(False, send_at - now, slowest)
            # Nothing is stored until here, so a request that one limit denies uses up no other.
            self._free_at.update(new_free_at)
            self._in_flight.update(limit.key for limit in applied_limits if limit.concurrency)
            return SlotRequestResult(True, send_at - now, slowest)

    def release(self, applied_limits: Sequence[AppliedLimit], token: str, *, refund: bool = False) -> None:  # noqa: ARG002
        """Release the concurrency slots of a send. ``refund`` also returns its share of the rate."""
        refunds = {
            limit.rate_key: limit.interval_seconds * self._get_share(limit).of
            for limit in applied_limits
            if refund and limit.rate_key in self._free_at
        }
        with self._lock:
            self._in_flight.subtract(limit.key for limit in applied_limits if limit.concurrency)
            for key, seconds in refunds.items():
                self._free_at[key] -= seconds

    def pause(self, provider: str, seconds: float) -> None:
        """Stop allowing sends through ``provider`` for the given number of seconds. The call returns immediately."""
        with self._lock:
            self._paused_until[provider] = max(self._paused_until.get(provider, 0.0), time.monotonic() + seconds)

    def update_estimate(self, key: str, update: EstimateUpdate) -> Estimate | None:  # noqa: ARG002
        """Change a learned limit atomically, and return its new state."""
        return update(None)

    def _get_share(self, limit: AppliedLimit) -> LimitShare:
        if limit.is_learned:
            return FULL_SHARE
        return self._share(limit.key)
