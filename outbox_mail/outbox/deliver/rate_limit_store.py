"""The slots of limits: which a mail needs, when the next one is, and who has taken them in this process."""

from __future__ import annotations

import threading
import time
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from typing import Final, NamedTuple

from outbox_mail.outbox.deliver.rate_limits import Limit, RateLimits

BURST_SECONDS: Final = 0.01
"""Slots that nobody took are kept for so long: a moment in which no mail was ready costs nothing."""


class Gate(NamedTuple):
    """One limit that a mail has to pass."""

    key: str
    """The provider's name, or ``@`` and the recipient domain."""
    domain: str | None
    """None: the limit is the provider's own."""
    interval_seconds: float
    """How long after this mail the next one may go; 0 where there is no rate."""
    concurrency: int | None = None


def make_domain_key(domain: str) -> str:
    """Return the ``Gate.key`` of a recipient domain's limit."""
    return f"@{domain}"


def gates_of(limits: RateLimits, provider: str, domains: Collection[str]) -> list[Gate]:
    """The limits that apply to a mail by ``provider`` to recipients of ``domains``."""
    found: list[tuple[str, str | None, Limit | None, int]] = [
        (provider, None, limits.providers.get(provider), max(1, len(domains)))
    ]
    if limits.domains:
        found += [
            (make_domain_key(name), name, limits.domains.get(name), count) for name, count in Counter(domains).items()
        ]
    return [
        Gate(key, domain, limit.interval_seconds(recipients), limit.concurrency)
        for key, domain, limit, recipients in found
        if limit is not None
    ]


class Admission(NamedTuple):
    """Whether a slot was taken, and in how many seconds it begins; else in how many there may be one.

    0 then: as many sends as may be are under way, and nobody can tell when one ends.
    """

    taken: bool
    wait_seconds: float
    gate: Gate | None = None
    """Whose limit makes the mail wait; None: the provider asked for a pause."""


def next_slot(now: float, free_at: float, interval_seconds: float) -> tuple[float, float]:
    """GCRA: when the next mail may go, and what ``free_at`` becomes when it takes that slot.

    ``free_at`` is when the limit will be as if nothing had been sent. A slot ahead is taken by who waits for it, so
    that no two wait for the same.
    """
    at = max(now, free_at - BURST_SECONDS)
    return at, max(at, free_at) + interval_seconds


class Share(NamedTuple):
    """This process's part of one limit: it is number ``rank``, from 0, of ``of`` processes that use it."""

    rank: int
    of: int

    def places(self, concurrency: int) -> int:
        """Its part of the sends under way; 0 where there are more processes than places and others have them."""
        return concurrency // self.of + (self.rank < concurrency % self.of)


ALL: Final = Share(0, 1)
ShareLookup = Callable[[str], Share]
"""Returns this process's share of the limit with a given ``Gate.key``."""


class LocalBook:
    """Where slots are written down: those of this process alone, which has its ``share`` of each limit."""

    def __init__(self, share: ShareLookup = lambda _: ALL) -> None:
        self._share = share
        self._lock = threading.Lock()
        self._free_at: dict[str, float] = {}
        self._paused_until: dict[str, float] = {}
        self._under_way: Counter[str] = Counter()

    def take(self, provider: str, gates: Sequence[Gate], token: str, *, patience_seconds: float) -> Admission:  # noqa: ARG002
        """Take the next slot that passes all ``gates`` if it begins within ``patience_seconds``; else nothing."""
        if not gates and provider not in self._paused_until:
            return Admission(True, 0.0)
        shares = {gate.key: self._share(gate.key) for gate in gates}
        with self._lock:
            now = time.monotonic()
            for gate in gates:
                if gate.concurrency and self._under_way[gate.key] >= shares[gate.key].places(gate.concurrency):
                    return Admission(False, 0.0, gate)
            start = max(now, self._paused_until.get(provider, 0.0))
            at, last, free_at = start, None, {}
            for gate in gates:
                if gate.interval_seconds:
                    slot, free_at[gate.key] = next_slot(
                        start, self._free_at.get(gate.key, 0.0), gate.interval_seconds * shares[gate.key].of
                    )
                    if slot > at:
                        at, last = slot, gate
            if at - now > patience_seconds:
                return Admission(False, at - now, last)
            self._free_at.update(free_at)
            self._under_way.update(gate.key for gate in gates)
            return Admission(True, at - now, last)

    def leave(self, gates: Sequence[Gate], token: str) -> None:  # noqa: ARG002
        """The send of ``token`` has ended. Returns at once."""
        with self._lock:
            self._under_way.subtract(gate.key for gate in gates)

    def pause(self, provider: str, seconds: float) -> None:
        """Give no slot of ``provider`` for so long. Returns at once."""
        with self._lock:
            self._paused_until[provider] = max(self._paused_until.get(provider, 0.0), time.monotonic() + seconds)
