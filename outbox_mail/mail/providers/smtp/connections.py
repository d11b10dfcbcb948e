"""The connections of one process to one server: one for each send at that moment, or as many as the server allows."""

from __future__ import annotations

import math
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from outbox_mail.errors import ErrorClass, ProviderError
from outbox_mail.mail.providers.base import Deadline
from outbox_mail.mail.providers.smtp.connection_failures import describe_handshake_failure
from outbox_mail.mail.providers.smtp.session import Session
from outbox_mail.outbox.policy.connections import ConnectionAction, decide_connection_action

_YIELD_SECONDS: Final = 10.0
"""While the server limits connections, this process closes one this often: other processes may wait for one, too."""
_AWAY_SECONDS: Final = 1.2
"""Other processes have this long to open one instead. Then this process opens as many as the server allows."""
_ASK_SECONDS: Final = 1.0
"""A process without any connection asks for one this often. It is shorter than ``_AWAY_SECONDS``, so that it gets the
one that another process has closed."""
_LOOK_SECONDS: Final = 1.0
"""How often idle connections are checked."""
_CLOSE_SECONDS: Final = 1.0


class Connections:
    """A send takes the connection that was used last. So those that are not needed stay idle, and are closed.

    When the server refuses a new connection while others work, the limit is the number that are open. From then on a
    send waits until another one has put its connection back.
    """

    def __init__(self, connect: Callable[[Deadline], Session]) -> None:
        """``connect`` opens a connection or raises ``ProviderError``."""
        self._connect = connect
        self._idle: deque[Session] = deque()
        self._open = 0
        """How many there are, in use or not."""
        self._handshakes: set[object] = set()
        """One token for each connection in ``_open`` that is still being opened."""
        self._completed_handshakes = 0
        self._limited_at = math.inf
        """When the current limit was first observed."""
        self._most = math.inf
        """How many the server allows, as far as this process knows."""
        self._more_at = 0.0
        """When this process tries to open one more than that."""
        self._yield_at = math.inf
        """When it closes one for other processes; infinite until the server refuses one."""
        self._refusal = ("", "")
        self._waiting = 0
        """How many sends wait for one."""
        self._tidies = False
        lock = threading.Lock()
        self._changed, self._closed = threading.Condition(lock), threading.Condition(lock)
        self._handshake_ended = threading.Condition(lock)

    def take(self, deadline: Deadline, *, until: float, fresh: bool = False) -> Session:
        """An idle connection that still works, else a new one, else the next that another send puts back.

        ``fresh`` prefers a new one. Raises what ``connect`` raises. When the server allows no more and none is put back
        by ``until``, raises the server's refusal.
        """
        while True:
            token = object()
            session = self._next(token, until, fresh=fresh)
            if session is None:
                if session := self._open_session(token, deadline, until):
                    return session
            elif session.is_fit(deadline):
                return session
            else:
                self.part(session)

    def reconnect(self, session: Session, deadline: Deadline, *, until: float) -> Session:
        """Replace ``session`` with a new connection, keeping its slot in the pool. Raises as ``take`` does."""
        token = object()
        with self._changed:
            self._handshakes.add(token)
        # Until it has replied to QUIT, the server may count the old connection against its limit.
        session.quit(wait=True)
        return self._open_session(token, deadline, until) or self.take(deadline, until=until)

    def put_back(self, session: Session) -> None:
        """A send is done with ``session``. It is kept if it may carry another mail."""
        if not session.usable:
            self.abandon(session)
        elif session.is_unwelcome or not self._keep(session):
            self.part(session)

    def part(self, session: Session) -> None:
        """Close one that still works, and tell the server."""
        session.quit(wait=False)
        self._ended()

    def abandon(self, session: Session) -> None:
        """Close one that failed."""
        session.abandon()
        self._ended()

    def reduce(self, session: Session, error: ProviderError) -> None:
        """Close ``session`` and limit the pool to the remaining connections."""
        session.abandon()
        with self._changed:
            self._open -= 1
            self._set_limit(error)

    def abandon_idle(self) -> None:
        """Close those that are not in use, without a word."""
        for session in self._take_idle():
            session.abandon()

    def close(self) -> None:
        """Part from the server on those that are not in use. Waits about two seconds at most."""
        patience = Deadline.after(_CLOSE_SECONDS)
        for session in self._take_idle():
            session.quit(wait=patience.remaining_seconds() > 0)

    def forget(self) -> None:
        """In a forked child: close its copies of the descriptors. The parent's connections go on."""
        # Without the lock, which a thread of the parent may have held.
        for session in self._idle:
            session.abandon()

    def _open_session(self, token: object, deadline: Deadline, until: float) -> Session | None:
        """Open a connection in a reserved slot. Return None if the server's connection limit is reached."""
        try:
            session = self._connect(deadline)
        except BaseException as error:
            with self._changed:
                self._open -= 1
                self._end_handshake(token)
                if isinstance(error, ProviderError) and self._is_limit(error, until):
                    self._set_limit(error)
                    return None
                # Waiting sends must see the failure now, so that they can fail over.
                self._most = self._yield_at = self._limited_at = math.inf
                self._changed.notify_all()
            raise
        with self._changed:
            self._completed_handshakes += 1
            self._end_handshake(token)
        return session

    def _end_handshake(self, token: object) -> None:
        self._handshakes.remove(token)
        self._handshake_ended.notify_all()

    def _is_limit(self, error: ProviderError, until: float) -> bool:
        """Return whether a failed handshake indicates a connection limit. The caller holds the lock."""
        concurrent, completed = set(self._handshakes), self._completed_handshakes

        def must_reduce() -> bool:
            connected = self._open > len(self._handshakes) or self._completed_handshakes > completed
            rejection = describe_handshake_failure(error, others_connected=connected)
            return decide_connection_action(rejection) is ConnectionAction.REDUCE_CONNECTIONS

        # On a cold start, refusals arrive before the admitted connections have completed TLS and AUTH.
        self._handshake_ended.wait_for(
            lambda: must_reduce() or concurrent.isdisjoint(self._handshakes), until - time.monotonic()
        )
        return must_reduce()

    def _next(self, token: object, until: float, *, fresh: bool) -> Session | None:
        """An idle connection. None: the caller may open a new one, which is counted already."""
        with self._changed:
            # Those who wait come first. Else the thread that puts one back would take it again at once.
            may_take = len(self._idle) + max(0.0, self._most - self._open) > self._waiting
            while True:
                now = time.monotonic()
                if (fresh or not self._idle) and self._has_place(now, may_take=may_take):
                    self._open += 1
                    self._handshakes.add(token)
                    return None
                if self._idle and may_take:
                    return self._idle.pop()
                if now >= until:
                    raise ProviderError(*self._refusal, error_class=ErrorClass.UNAVAILABLE)
                self._waiting += 1
                self._changed.wait(min(until, self._more_at) - now)
                self._waiting -= 1
                may_take = True

    def _has_place(self, now: float, *, may_take: bool) -> bool:
        if self._open < self._most and may_take:
            return True
        if now < self._more_at:
            return False
        # One at a time: the server's answer tells whether to try the next.
        self._more_at = now + _YIELD_SECONDS
        return True

    def _keep(self, session: Session) -> bool:
        """Keep it for the next send. False: it is to be closed, for other processes."""
        with self._changed:
            now = time.monotonic()
            if self._open - len(self._handshakes) > self._most:
                self._limited_at = math.inf
                self._most, self._more_at, self._yield_at = self._open, now, math.inf
                self._changed.notify()
            elif now >= self._yield_at:
                self._most, self._more_at, self._yield_at = self._open - 1, now + _AWAY_SECONDS, now + _YIELD_SECONDS
                return False
            self._idle.append(session)
            if self._waiting:
                self._changed.notify()
            if not self._tidies:
                # If no thread can start, the next send closes them. The mail was accepted and must not fail here.
                with suppress(RuntimeError):
                    threading.Thread(target=self._tidy, name="smtp-connections", daemon=True).start()
                    self._tidies = True
            return True

    def _ended(self) -> None:
        with self._changed:
            self._open -= 1
            self._changed.notify()

    def _set_limit(self, error: ProviderError) -> None:
        now = time.monotonic()
        self._most, self._refusal = self._open, (error.code, str(error))
        self._limited_at = min(self._limited_at, now)
        # The limit may be a wrong guess, so test it soon, and then at doubling intervals.
        interval_seconds = min(max(_ASK_SECONDS, now - self._limited_at), 2 * _YIELD_SECONDS)
        self._more_at = now + (interval_seconds if self._open else _ASK_SECONDS)
        self._yield_at = min(self._yield_at if self._open else math.inf, now + _YIELD_SECONDS)
        self._changed.notify()

    def _take_idle(self) -> deque[Session]:
        with self._changed:
            idle, self._idle = self._idle, deque()
            self._open -= len(idle)
            self._changed.notify_all()
            self._closed.notify()
        return idle

    def _tidy(self) -> None:
        """Close connections that nobody has used for long: the server may count them against other processes."""
        while (session := self._next_worn()) is not None:
            self.part(session)

    def _next_worn(self) -> Session | None:
        """Wait until a connection is worn, and take it out. None: no idle one is left."""
        with self._closed:
            while self._idle:
                if self._idle[0].is_worn(time.monotonic()):
                    return self._idle.popleft()
                self._closed.wait(_LOOK_SECONDS)
            self._tidies = False
            return None
