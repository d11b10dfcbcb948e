"""Implements rate and concurrency limiting in the memory of one process."""

from __future__ import annotations

import threading
import time
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from typing import Final, NamedTuple

from outbox_mail.constants import Priority
from outbox_mail.outbox.deliver.rate_limits import RateLimits, SendLimit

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
    found: list[tuple[str, str | None, SendLimit | None, int]] = [
        (provider, None, limits.providers.get(provider), max(1, len(domains)))
    ]
    if limits.domains:
        found += [
            (make_domain_key(name), name, limits.domains.get(name), count) for name, count in Counter(domains).items()
        ]
    return [
        AppliedLimit(key, domain, limit.compute_interval_seconds(recipients), limit.concurrency)
        for key, domain, limit, recipients in found
        if limit is not None
    ]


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


class LocalRateLimitStore:
    """An in-memory rate-limit store that enforces this process's ``share`` of each limit."""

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
        shares = {gate.key: self._share(gate.key) for gate in applied_limits}
        with self._lock:
            now = time.monotonic()
            for gate in applied_limits:
                if gate.concurrency and self._in_flight[gate.key] >= shares[gate.key].compute_local_concurrency(
                    gate.concurrency
                ):
                    return SlotRequestResult(False, 0.0, gate)
            start = max(now, self._paused_until.get(provider, 0.0))
            at, last, free_at = start, None, {}
            for gate in applied_limits:
                if gate.interval_seconds:
                    sendable_at = self._free_at.get(gate.send_rate_key, 0.0) - MAX_SEND_LAG_SECONDS
                    slot, free_at[gate.rate_key] = compute_next_slot(
                        start,
                        max(self._free_at.get(gate.rate_key, 0.0), sendable_at),
                        gate.interval_seconds * shares[gate.key].of,
                    )
                    if slot > at:
                        at, last = slot, gate
            if at - now > timeout_seconds:
                return SlotRequestResult(False, at - now, last)
            self._free_at.update(free_at)
            self._in_flight.update(gate.key for gate in applied_limits if gate.concurrency)
            return SlotRequestResult(True, at - now, last)

    def release(self, applied_limits: Sequence[AppliedLimit], token: str, *, refund: bool = False) -> None:  # noqa: ARG002
        """Release the concurrency slots of a send. ``refund`` also returns its share of the rate."""
        refunds = {
            gate.rate_key: gate.interval_seconds * self._share(gate.key).of
            for gate in applied_limits
            if refund and gate.rate_key in self._free_at
        }
        with self._lock:
            self._in_flight.subtract(gate.key for gate in applied_limits if gate.concurrency)
            for key, seconds in refunds.items():
                self._free_at[key] -= seconds

    def pause(self, provider: str, seconds: float) -> None:
        """Stop allowing sends through ``provider`` for the given number of seconds. The call returns immediately."""
        with self._lock:
            self._paused_until[provider] = max(self._paused_until.get(provider, 0.0), time.monotonic() + seconds)
