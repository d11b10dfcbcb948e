"""Limits that all workers keep together, in Redis: one script and one round trip for each mail that has a limit."""

from __future__ import annotations

import logging
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

import redis
from kombu.exceptions import KombuError

from outbox_mail.constants import MAX_RECIPIENTS
from outbox_mail.outbox.deliver.rate_limit_store import BURST_SECONDS, Admission, Gate, LocalBook, ShareLookup

ANSWER_SECONDS: Final = 0.5
"""A Redis that takes longer is away: mail must not wait for what only slows it down."""
AWAY_SECONDS: Final = 1.0
"""After a failure it is left alone for so long."""

_NO_ANSWER: Final = (IndexError, TypeError, ValueError)
"""What reading something else than the script's answer raises."""

_log = logging.getLogger(__name__)

# Times are Redis' own: the clocks of workers may differ. KEYS: the provider's pause, which lasts as long as its key,
# then of each gate its rate and its sends under way. ARGV: patience, burst, lease, longest pause, token, then of each
# gate its interval (0: no rate) and its places (0: any). Arithmetic as in ``next_slot``. A lease that is over was its
# worker's last word: it counts no more. Nor does what no worker can have written, for it would keep mail for years.
_ENTER: Final = """
local time = redis.call('TIME')
local now = time[1] + time[2] / 1000000
local patience, burst, lease, longest = tonumber(ARGV[1]), tonumber(ARGV[2]), tonumber(ARGV[3]), tonumber(ARGV[4])
local token, gates = ARGV[5], (#ARGV - 5) / 2
for gate = 1, gates do
    local places, busy = tonumber(ARGV[5 + 2 * gate]), KEYS[1 + 2 * gate]
    if places > 0 then
        redis.call('ZREMRANGEBYSCORE', busy, '-inf', now)
        redis.call('ZREMRANGEBYSCORE', busy, now + 2 * lease, '+inf')
        if redis.call('ZCARD', busy) >= places then return {0, gate, '0'} end
    end
end
local pause = math.max(0, redis.call('PTTL', KEYS[1])) / 1000
local start = pause <= longest and now + pause or now
local at, last, free = start, 0, {}
for gate = 1, gates do
    local interval = tonumber(ARGV[4 + 2 * gate])
    if interval > 0 then
        local free_at = tonumber(redis.call('GET', KEYS[2 * gate]) or 0) or 0
        if not (free_at <= now + longest + lease + MOST_RECIPIENTS * interval) then free_at = 0 end
        local slot = math.max(start, free_at - burst)
        free[gate] = math.max(slot, free_at) + interval
        if slot > at then at, last = slot, gate end
    end
end
local wait = string.format('%.6f', at - now)
if at - now > patience then return {0, last, wait} end
for gate = 1, gates do
    if free[gate] then
        redis.call('SET', KEYS[2 * gate], string.format('%.6f', free[gate]), 'EX', math.ceil(free[gate] - now) + 1)
    end
    if tonumber(ARGV[5 + 2 * gate]) > 0 then
        redis.call('ZADD', KEYS[1 + 2 * gate], now + lease, token)
        redis.call('EXPIRE', KEYS[1 + 2 * gate], math.ceil(lease) + 1)
    end
end
return {1, last, wait}
""".replace("MOST_RECIPIENTS", str(MAX_RECIPIENTS))


class RedisBook(LocalBook):
    """The slots of all workers. While Redis is away this process has its ``share`` of each limit.

    A place among the sends under way is a lease: it ends by itself when its worker dies.
    """

    def __init__(
        self,
        connect: Callable[[], redis.Redis],
        share: ShareLookup,
        *,
        lease_seconds: float,
        longest_pause_seconds: float = 3600,
        prefix: str = "outbox_mail:limit",
    ) -> None:
        """``connect`` is called after each failure; ``lease_seconds`` must be above what any send may take.

        Nobody is told to wait for longer than ``longest_pause_seconds``, whatever stands in Redis.

        Each channel has keys with a ``prefix`` of its own: two may have providers of one name.
        """
        super().__init__(share)
        self._connect, self._lease_seconds, self._prefix = connect, lease_seconds, prefix
        self._longest_seconds = longest_pause_seconds
        self._client: redis.Redis | None = None
        self._away_until = 0.0
        # For what a sender does not wait for: it has an acceptance to write down.
        self._later = ThreadPoolExecutor(1, "limits")
        self._ended: list[tuple[str, str]] = []
        """Places to give back, by key and token."""

    def take(self, provider: str, gates: Sequence[Gate], token: str, *, patience_seconds: float) -> Admission:
        """One round trip, where there are limits."""
        if gates:
            keys = [self._key(provider, "pause")]
            seconds = patience_seconds, BURST_SECONDS, self._lease_seconds, self._longest_seconds
            arguments: list[float | str] = [*seconds, token]
            for gate in gates:
                keys += [self._key(gate.key, "rate"), self._key(gate.key, "sends")]
                arguments += [gate.interval_seconds, gate.concurrency or 0]

            def enter(client: redis.Redis) -> Admission:
                taken, number, wait_seconds = client.register_script(_ENTER)(keys, arguments)
                longest_seconds = patience_seconds if taken else self._longest_seconds
                return Admission(
                    taken == 1, _bounded(float(wait_seconds), longest_seconds), gates[number - 1] if number else None
                )

            admission: Admission | None = self._ask(enter)
            if admission is not None:
                if admission.taken:
                    with self._lock:
                        self._under_way.update(gate.key for gate in gates)
                return admission
        return super().take(provider, gates, token, patience_seconds=patience_seconds)

    def leave(self, gates: Sequence[Gate], token: str) -> None:
        """Others learn of it a moment later."""
        super().leave(gates, token)
        ended = [(self._key(gate.key, "sends"), token) for gate in gates if gate.concurrency]
        if ended:
            with self._lock:
                is_first = not self._ended
                self._ended += ended
            if is_first:
                self._later.submit(self._give_back)

    def pause(self, provider: str, seconds: float) -> None:
        """Others learn of it a moment later."""
        super().pause(provider, seconds)
        key, longest = self._key(provider, "pause"), int(1000 * self._longest_seconds)
        lasts = min(int(1000 * seconds), longest)
        # One that nobody heeds, since it is longer than any may be, makes way.
        self._later.submit(
            self._ask, lambda client: lasts <= client.pttl(key) <= longest or client.set(key, 1, px=lasts)
        )

    def _give_back(self) -> None:
        """All at once: among busy senders this thread gets its turn rarely, and their places must not run out."""
        with self._lock:
            ended, self._ended = self._ended, []
        tokens = defaultdict(list)
        for key, token in ended:
            tokens[key].append(token)
        self._ask(lambda client: [client.zrem(key, *each) for key, each in tokens.items()])

    def _ask(self, question: Callable[[redis.Redis], Any]) -> Any:
        """What Redis answers; None while it is away. Once in a while somebody looks whether it is back."""
        now = time.monotonic()
        if now < self._away_until:
            return None
        if self._away_until:
            # Nobody else need wait for its answer.
            self._away_until = now + AWAY_SECONDS
        try:
            self._client = client = self._client or self._connect()
            answer = question(client)
        except (redis.RedisError, KombuError, OSError, *_NO_ANSWER) as error:
            if not self._away_until:
                _log.warning("limits_not_shared", extra={"error": type(error).__name__})
            self._away_until, self._client = time.monotonic() + AWAY_SECONDS, None
            return None
        if self._away_until:
            self._away_until = 0.0
            _log.info("limits_shared_again")
        return answer

    def _key(self, name: str, what: str) -> str:
        return f"{self._prefix}:{name}:{what}"


def _bounded(seconds: float, longest_seconds: float) -> float:
    if not seconds >= 0:
        raise ValueError("no wait")
    return min(seconds, longest_seconds)
