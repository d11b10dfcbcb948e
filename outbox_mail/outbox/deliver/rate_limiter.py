"""Waiting for a slot: for a moment, and else not at all."""

from __future__ import annotations

import time
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from typing import Final
from uuid import uuid4

from outbox_mail.errors import BusyError
from outbox_mail.outbox.deliver.rate_limit_store import Admission, Gate, LocalBook, gates_of
from outbox_mail.outbox.deliver.rate_limits import RateLimits

_LOOK_AGAIN_SECONDS: Final = 0.02
"""How often who waits for others to end their sends asks again."""
_ONE_SLOT_SECONDS: Final = 0.5
"""The next slot of a limit is worth waiting for so long."""
_FIRST_GUESS_SECONDS: Final = 0.2
"""What a send takes, until one was measured."""


class Limiter:
    """Keeps the limits with others whose slots stand in the same ``book``. One instance serves all threads."""

    def __init__(self, limits: RateLimits, book: LocalBook) -> None:
        self._limits, self._book = limits, book
        self._send_seconds: dict[str, float] = {}

    @contextmanager
    def enter(self, provider: str, domains: Collection[str], *, patience_seconds: float) -> Iterator[None]:
        """Wait for leave to send one mail by ``provider``, in this thread and for ``patience_seconds`` at most.

        ``domains`` has the domain of each recipient, in lower case and ASCII, as often as it occurs. Who is more
        patient goes before who is less: urgent mail needs no queue of its own.

        Raises ``BusyError`` when the wait would be longer; no slot was taken then.
        """
        gates = gates_of(self._limits, provider, domains)
        token = ""
        if gates:
            token = uuid4().hex
            # Who always came a moment too early for the next slot would leave a slow limit's slots unused.
            patience_seconds = max(patience_seconds, min(_ONE_SLOT_SECONDS, gates[0].interval_seconds))
        self._wait(provider, gates, token, patience_seconds)
        began_at, sent = time.monotonic(), True
        try:
            yield
        except BusyError:
            sent = False  # Another limit has no slot.
            raise
        finally:
            if gates:
                self._book.leave(gates, token)
            if sent:
                self._measured(gates, time.monotonic() - began_at)

    def pause(self, provider: str, seconds: float) -> None:
        """The provider asks everybody to wait: all workers do."""
        self._book.pause(provider, seconds)

    def _wait(self, provider: str, gates: Sequence[Gate], token: str, patience_seconds: float) -> None:
        until = time.monotonic() + patience_seconds
        while True:
            left = max(0.0, until - time.monotonic())
            admission = self._book.take(provider, gates, token, patience_seconds=left)
            if admission.taken:
                if admission.wait_seconds > 0:
                    time.sleep(admission.wait_seconds)
                return
            if admission.wait_seconds or not left:
                raise self._busy(provider, admission)
            time.sleep(min(left, _LOOK_AGAIN_SECONDS))

    def _busy(self, provider: str, admission: Admission) -> BusyError:
        gate = admission.gate
        if gate is None:
            return BusyError(provider, None, retry_after_seconds=admission.wait_seconds)
        paces = [1 / gate.interval_seconds] if gate.interval_seconds else []
        if gate.concurrency:
            paces.append(gate.concurrency / self._send_seconds.get(gate.key, _FIRST_GUESS_SECONDS))
        return BusyError(
            provider,
            gate.domain,
            retry_after_seconds=admission.wait_seconds or 1 / min(paces),
            pace_per_second=min(paces),
            guessed=bool(gate.concurrency) and gate.key not in self._send_seconds,
        )

    def _measured(self, gates: Sequence[Gate], seconds: float) -> None:
        for gate in gates:
            before = self._send_seconds.get(gate.key, seconds)
            self._send_seconds[gate.key] = max(0.001, 0.9 * before + 0.1 * seconds)
