"""What this process sent, added up in memory, and now and then to the table of minutes."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any, Final

import psycopg
from psycopg import Connection

from outbox_mail.errors import DatabaseUnavailableError, cause_of
from outbox_mail.outbox import signals
from outbox_mail.outbox.heartbeat import REPORT_SECONDS
from outbox_mail.outbox.signals import Signal

KEPT_DAYS: Final = 14
NOT_ASKED: Final = frozenset({"provider_held", "limit_reached"})
"""Codes of messages that wait for a provider, without having been handed to it."""

_LAST_WORD_SECONDS: Final = 2.0
_SENT, _FAILED, _RETRIED, _WAITED_SECONDS, _SEND_SECONDS = range(5)
_Sums = list[float]

_log = logging.getLogger(__name__)

# In one order, or two processes could wait for each other.
_ADD: Final = """
    INSERT INTO outbox_minutes AS m
        (at, channel, provider, sent, failed, retried, waited_seconds, send_seconds)
    SELECT date_trunc('minute', now()), * FROM unnest(%s::text[], %s::text[], %s::bigint[], %s::bigint[], %s::bigint[],
        %s::float8[], %s::float8[]) AS w (channel, provider) ORDER BY channel, provider
    ON CONFLICT (at, channel, provider) DO UPDATE SET sent = m.sent + excluded.sent,
        failed = m.failed + excluded.failed, retried = m.retried + excluded.retried,
        waited_seconds = m.waited_seconds + excluded.waited_seconds,
        send_seconds = m.send_seconds + excluded.send_seconds"""


class MinuteCounts:
    """A subscriber of ``Signals``, safe from any thread. ``write`` it every few seconds: a minute is the database's."""

    def __init__(self) -> None:
        self._sums: dict[tuple[str, str], _Sums] = {}
        self._lock = threading.Lock()
        self._own = threading.local()
        self._handlers: dict[type[Signal], Callable[[Any], None]] = {
            signals.Claimed: self._claimed,
            signals.Accepted: self._accepted,
            signals.Failed: lambda s: self._add(s, s.provider, _FAILED),
            signals.Retried: lambda s: self._add(s, s.provider, _RETRIED),
            signals.Released: self._released,
            signals.Reaped: lambda s: self._add(s, None, _FAILED, s.given_up),
        }

    def __call__(self, signal: Signal) -> None:
        """Add it up."""
        if handler := self._handlers.get(type(signal)):
            handler(signal)

    def __bool__(self) -> bool:
        """Whether there is something to write."""
        return bool(self._sums)

    def write(self, connection: Connection[Any]) -> None:
        """Add what has come up since the last time to the table. What can't be written is kept for the next time."""
        with self._lock:
            sums, self._sums = self._sums, {}
        if not sums:
            return
        try:
            connection.execute(_ADD, list(map(list, zip(*((*key, *row) for key, row in sums.items()), strict=True))))
        except BaseException:
            with self._lock:
                for key, row in self._sums.items():
                    sums[key] = [a + b for a, b in zip(sums.get(key, [0.0] * len(row)), row, strict=True)]
                self._sums = sums
            raise

    def _claimed(self, signal: signals.Claimed) -> None:
        # The sender that claims a message also hears what became of it.
        self._own.waited_seconds = signal.waited_seconds

    def _accepted(self, signal: signals.Accepted) -> None:
        waited_seconds = getattr(self._own, "waited_seconds", 0.0)
        with self._lock:
            sums = self._of(signal.channel, signal.provider)
            sums[_SENT] += 1
            sums[_WAITED_SECONDS] += waited_seconds
            sums[_SEND_SECONDS] += signal.send_seconds

    def _released(self, signal: signals.Released) -> None:
        if signal.error_code not in NOT_ASKED:
            self._add(signal, signal.provider, _RETRIED)

    def _add(self, signal: signals.OfChannel, provider: str | None, what: int, number: int = 1) -> None:
        if number:
            with self._lock:
                self._of(signal.channel, provider or "")[what] += number

    def _of(self, channel: str, provider: str) -> _Sums:
        return self._sums.get((channel, provider)) or self._sums.setdefault((channel, provider), [0, 0, 0, 0.0, 0.0])


class MinuteWriter(threading.Thread):
    """Writes the counts every few seconds, and once more when the process leaves. Nothing is asked of a database else.

    Start it in the process that counts, after any fork.
    """

    def __init__(self, counts: MinuteCounts, connect: Callable[[], AbstractContextManager[Connection[Any]]]) -> None:
        super().__init__(name="minutes", daemon=True)
        self._counts, self._connect = counts, connect
        self._leaving = threading.Event()

    def run(self) -> None:
        """Until the process leaves."""
        while not self._leaving.wait(REPORT_SECONDS):
            self._write()
        self._write()

    def leave(self) -> None:
        """Nothing more is sent. A database that is away keeps no process from leaving."""
        self._leaving.set()
        self.join(_LAST_WORD_SECONDS)

    def _write(self) -> None:
        if not self._counts:
            return
        try:
            with self._connect() as connection:
                self._counts.write(connection)
        except (psycopg.Error, DatabaseUnavailableError) as error:
            _log.warning("minutes_not_written", extra={"error": cause_of(error)})


def prune(connection: Connection[Any], *, days: float = KEPT_DAYS) -> int:
    """Remove minutes that are older; returns how many rows."""
    return connection.execute(
        "DELETE FROM outbox_minutes WHERE at < now() - make_interval(secs => %s)", [days * 86_400]
    ).rowcount
