"""An SMTP connection pool that grows to one connection per concurrent send, and reports the server's limit."""

import math
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Final, NamedTuple

from outbox_mail.errors import Overload, ProviderError
from outbox_mail.mail.providers.base import Deadline
from outbox_mail.mail.providers.smtp.connection_failures import may_be_connection_limit
from outbox_mail.mail.providers.smtp.session import SmtpSession
from outbox_mail.outbox.limits.connection_limit import ConnectionLimitError

_GROWTH_CONNECTIONS: Final = 4
_GROWTH_SECONDS: Final = 0.1
"""While sends are waiting, the window grows by ``_GROWTH_CONNECTIONS`` at this interval."""
_URGENT_WAIT_SECONDS: Final = 0.3
"""The longest time that an urgent send waits for a busy connection before it opens its own."""
_CONTENDED_SECONDS: Final = 10.0
"""How long after a refused connection the pool assumes that other processes are waiting for one."""
_IDLE_SECONDS: Final = 0.2
"""How long a connection may stay idle during that time, and the interval between checks of idle connections."""
_CLOSE_SECONDS: Final = 1.0


class _IdleSession(NamedTuple):
    session: SmtpSession
    released_at: float


class ConnectionPool:
    """A pool of SMTP connections.

    The most recently used connection is reused first, so that unneeded connections expire. A send that finds none
    idle connects if the window has room, and otherwise waits. The window grows at a fixed pace, because a
    burst of TLS handshakes would delay every send, including urgent ones.

    If the server refuses a new connection, the pool raises ``ConnectionLimitError``, and the rate limiter decides which
    email gets the next free connection.
    """

    def __init__(self, connect: Callable[[Deadline], SmtpSession], *, cleanup_thread: bool = True) -> None:
        """Create an empty pool. ``connect`` opens a connection or raises ``ProviderError``.

        Without a cleanup thread, the owner must call ``close_idle()`` regularly.
        """
        self._connect = connect
        self._uses_cleanup_thread = cleanup_thread
        self._idle: deque[_IdleSession] = deque()
        self._open = 0
        """The number of connections, busy or idle."""
        self._handshakes: set[object] = set()
        """A marker object for each connection whose handshake is in progress. These are counted in ``_open``."""
        self._completed_handshakes = 0
        self._window: float = 0
        """The number of handshakes that may be in progress. It starts again when an idle connection expires."""
        self._grows_at = -math.inf
        self._contended_until = -math.inf
        self._cleanup_running = False
        self._urgent_send_is_waiting = False
        self._lock = threading.Lock()
        self._cleanup_needed = threading.Condition(self._lock)
        self._handshake_ended = threading.Condition(self._lock)
        self._urgent_waiter = threading.Condition(self._lock)
        self._other_waiters = threading.Condition(self._lock)

    def acquire(self, deadline: Deadline, *, until: float, fresh: bool = False, urgent: bool = False) -> SmtpSession:
        """Check out an idle connection, or open a new one. If ``fresh`` is true, a new connection is preferred.

        Raises ``ProviderError`` if connecting fails. Waiting for the window, and finding out whether a failure is due
        to the server's connection limit, may take until the monotonic time ``until``.
        """
        token = object()
        while True:
            with self._lock:
                # The window exists to protect urgent email, which therefore does not wait for it.
                if urgent and not fresh:
                    self._wait_for_busy_connection()
                elif not fresh:
                    self._wait_for_window(until)
                if fresh or not self._has_spare_session():
                    self._open += 1
                    self._handshakes.add(token)
                    break
                session = self._idle.pop().session
            if session.is_reusable(deadline):
                return session
            self.disconnect(session)
        return self._open_or_reuse_session(token, deadline, until)

    def reconnect(self, session: SmtpSession, deadline: Deadline, *, until: float) -> SmtpSession:
        """Close the given connection and return a new one in its place. Raises the same errors as ``acquire()``."""
        token = object()
        with self._lock:
            self._handshakes.add(token)
        # Until it has replied to QUIT, the server may count the old connection against its limit.
        session.quit(wait=True)
        return self._open_or_reuse_session(token, deadline, until)

    def release(self, session: SmtpSession) -> None:
        """Return a connection to the pool, or close it if it cannot be reused."""
        if not session.usable:
            self.close_without_quit(session)
        elif session.has_too_many_refusals or not self._try_return_to_pool(session):
            self.disconnect(session)

    def disconnect(self, session: SmtpSession) -> None:
        """Send QUIT, close the connection and remove it from the pool."""
        session.quit(wait=False)
        with self._lock:
            self._open -= 1

    def close_without_quit(self, session: SmtpSession) -> None:
        """Close a failed connection without sending QUIT, and remove it from the pool."""
        session.close_without_quit()
        with self._lock:
            self._open -= 1

    def close_refused(self, session: SmtpSession) -> None:
        """Close a connection that turned out to exceed the server's limit."""
        session.close_without_quit()
        with self._lock:
            self._open -= 1
            self._record_contention()

    def close_idle_without_quit(self) -> None:
        """Close all idle connections without sending QUIT."""
        for session in self._take_all_idle_sessions():
            session.close_without_quit()

    def close(self) -> None:
        """Close all idle connections with QUIT, waiting at most about two seconds."""
        deadline = Deadline.after(_CLOSE_SECONDS)
        for session in self._take_all_idle_sessions():
            session.quit(wait=deadline.remaining_seconds() > 0)

    def close_idle(self, idle_seconds: float, *, keep: int = 0) -> None:
        """Close the connections that have been idle for at least this long, without waiting for the server.

        At least ``keep`` connections, busy or idle, stay open.
        """
        expired: list[SmtpSession] = []
        with self._lock:
            cutoff_at = time.monotonic() - idle_seconds
            while self._idle and self._idle[0].released_at <= cutoff_at and self._open - len(expired) > keep:
                expired.append(self._idle.popleft().session)
        for session in expired:
            self.disconnect(session)

    def close_after_fork(self) -> None:
        """Close the descriptors inherited by a forked child. The parent's connections stay open."""
        # Skip the lock, which a parent thread may have held during the fork.
        for idle in self._idle:
            idle.session.close_without_quit()

    def _has_spare_session(self) -> bool:
        reserved = 1 if self._urgent_send_is_waiting else 0
        return len(self._idle) > reserved

    def _wait_for_busy_connection(self) -> None:
        """Wait briefly until a connection is idle, which is usually faster than a handshake. Requires the lock."""
        # Only one send waits, so that the pool still grows if most email is urgent.
        if self._urgent_send_is_waiting or self._open == len(self._handshakes):
            return
        self._urgent_send_is_waiting = True
        try:
            self._urgent_waiter.wait_for(lambda: self._idle, _URGENT_WAIT_SECONDS)
        finally:
            self._urgent_send_is_waiting = False

    def _wait_for_window(self, until: float) -> None:
        """Wait until a connection is idle or the window has room for a new one. Requires the lock."""
        while not self._has_spare_session() and len(self._handshakes) >= self._window:
            now = time.monotonic()
            wait_seconds = min(self._grows_at, until) - now
            if wait_seconds > 0:
                self._other_waiters.wait(wait_seconds)
            else:
                self._window = len(self._handshakes) + _GROWTH_CONNECTIONS
                self._grows_at = now + _GROWTH_SECONDS

    def _open_or_reuse_session(self, token: object, deadline: Deadline, until: float) -> SmtpSession:
        try:
            return self._open_session(token, deadline, until)
        except ConnectionLimitError:
            # Another send may have finished during the handshake.
            with self._lock:
                if not self._has_spare_session():
                    raise
                session = self._idle.pop().session
            if session.is_reusable(deadline):
                return session
            self.disconnect(session)
            raise

    def _open_session(self, token: object, deadline: Deadline, until: float) -> SmtpSession:
        """Open and return a connection that is already counted in ``_open`` and ``_handshakes``."""
        try:
            session = self._connect(deadline)
        except BaseException as error:
            with self._lock:
                self._open -= 1
                self._mark_handshake_finished(token)
                if isinstance(error, ProviderError) and self._is_connection_limit_error(error, until):
                    self._record_contention()
                    raise ConnectionLimitError(error, self._open) from None
            raise
        with self._lock:
            self._completed_handshakes += 1
            self._mark_handshake_finished(token)
        return session

    def _mark_handshake_finished(self, token: object) -> None:
        self._handshakes.remove(token)
        self._handshake_ended.notify_all()
        self._other_waiters.notify()

    def _is_connection_limit_error(self, error: ProviderError, until: float) -> bool:
        """Return whether a connection attempt failed because of the server's connection limit.

        The caller must hold the pool's lock.
        """
        if error.overload is Overload.CONCURRENCY:
            return True
        if not may_be_connection_limit(error):
            return False
        concurrent = set(self._handshakes)
        completed = self._completed_handshakes

        def are_others_connected() -> bool:
            return self._open > len(self._handshakes) or self._completed_handshakes > completed

        # On a cold start, refusals arrive before the admitted connections have completed TLS and AUTH.
        self._handshake_ended.wait_for(
            lambda: are_others_connected() or concurrent.isdisjoint(self._handshakes), until - time.monotonic()
        )
        return are_others_connected()

    def _try_return_to_pool(self, session: SmtpSession) -> bool:
        """Add the connection to the idle list. Return False instead if it has expired and must be closed."""
        with self._lock:
            now = time.monotonic()
            if session.is_expired(now):
                return False
            self._idle.append(_IdleSession(session, now))
            self._urgent_waiter.notify()
            self._other_waiters.notify()
            if self._uses_cleanup_thread and not self._cleanup_running:
                # The email was accepted, so this must not fail. Without the thread, the next send cleans up.
                with suppress(RuntimeError):
                    threading.Thread(target=self._close_expired_sessions, name="smtp-connections", daemon=True).start()
                    self._cleanup_running = True
            return True

    def _record_contention(self) -> None:
        self._contended_until = time.monotonic() + _CONTENDED_SECONDS
        # A waiting send would occupy one of the few threads that the rate limiter allows after a refusal.
        self._window = math.inf

    def _take_all_idle_sessions(self) -> list[SmtpSession]:
        with self._lock:
            idle, self._idle = self._idle, deque()
            self._open -= len(idle)
            self._cleanup_needed.notify()
        return [each.session for each in idle]

    def _close_expired_sessions(self) -> None:
        """Close idle connections as they expire, so that they do not use up the server's connection limit."""
        while (session := self._wait_for_expired_session()) is not None:
            session.quit(wait=False)
            with self._lock:
                self._open -= 1
                self._window = 0

    def _wait_for_expired_session(self) -> SmtpSession | None:
        """Wait for an idle connection to expire, then remove and return it. Return None if no connections are idle."""
        with self._lock:
            while self._idle:
                now = time.monotonic()
                oldest = self._idle[0]
                wait_seconds = _IDLE_SECONDS
                if now < self._contended_until:
                    wait_seconds = oldest.released_at + _IDLE_SECONDS - now
                if wait_seconds <= 0 or oldest.session.is_expired(now):
                    return self._idle.popleft().session
                self._cleanup_needed.wait(wait_seconds)
            self._cleanup_running = False
            return None
