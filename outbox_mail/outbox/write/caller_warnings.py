"""Warns about valid calls that are probably mistakes, pointing at the line in the application."""

import inspect
import sys
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Final
from weakref import WeakSet

_warned_transactions: Final[WeakSet[object]] = WeakSet()
"""The transactions that are not checked again, because each check takes time proportional to the pending changes."""
_collected_warnings: Final[ContextVar[list[str] | None]] = ContextVar("collected_warnings", default=None)


@contextmanager
def collect_warnings() -> Iterator[list[str]]:
    """Yield a list that receives the messages of ``warn_caller()``, which then issues no Python warning.

    Unlike ``warnings.catch_warnings()``, this affects only the current thread or task.
    """
    messages: list[str] = []
    token = _collected_warnings.set(messages)
    try:
        yield messages
    finally:
        _collected_warnings.reset(token)


def warn_caller(message: str) -> None:
    """Issue a ``UserWarning`` that is attributed to the nearest calling line outside this library."""
    collected = _collected_warnings.get()
    if collected is not None:
        collected.append(message)
        return
    frame, depth = inspect.currentframe(), 1
    while frame is not None and str(frame.f_globals.get("__name__")).partition(".")[0] == "outbox_mail":
        frame, depth = frame.f_back, depth + 1
    warnings.warn(message, stacklevel=depth)


def warn_if_unflushed(handle: Any, argument: str) -> None:
    """Warn, once per transaction, if ``handle`` is a SQLAlchemy session with unflushed changes.

    Such a session locks its own rows after the outbox's lock, whereas a session that has flushed locks them before it.
    The two can deadlock. ``argument`` names the argument that is about to be locked, such as ``entity``.
    """
    session = _find_session(handle)
    # In a flush event handler, the changes are still listed although they are already being written.
    if session is None or getattr(session, "_flushing", False):
        return
    transaction = session.get_transaction()
    if transaction is None or transaction in _warned_transactions:
        return
    if session.new or session.deleted or any(map(session.is_modified, session.dirty)):
        warn_caller(
            f"{argument}: locking it while the session has unflushed changes can deadlock with another transaction. "
            "Call session.flush() first"
        )
        _warned_transactions.add(transaction)


def _find_session(handle: Any) -> Any:
    """Return the synchronous SQLAlchemy ``Session`` behind ``handle``, or None if there is none."""
    orm = sys.modules.get("sqlalchemy.orm")
    async_scoped_session = getattr(sys.modules.get("sqlalchemy.ext.asyncio"), "async_scoped_session", ())
    is_scoped = isinstance(handle, (getattr(orm, "scoped_session", ()), async_scoped_session))
    if is_scoped:
        handle = handle()
    session = getattr(handle, "sync_session", handle)
    return session if isinstance(session, getattr(orm, "Session", ())) else None
