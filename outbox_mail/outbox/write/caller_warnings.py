"""Warns about valid calls that are probably mistakes, pointing at the line in the application."""

import inspect
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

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
