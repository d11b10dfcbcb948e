"""One log record for each signal, at the level at which somebody wants to see it."""

from __future__ import annotations

import dataclasses
import logging
import re
from collections.abc import Callable
from typing import Any, Final
from uuid import UUID

from outbox_mail.outbox import signals
from outbox_mail.outbox.signals import Signal

LEVELS: Final[dict[type[Signal], int]] = {
    signals.Published: logging.DEBUG,
    signals.PublishFailed: logging.WARNING,
    signals.BrokerLost: logging.WARNING,
    signals.DatabaseUnavailable: logging.WARNING,
    signals.Claimed: logging.DEBUG,
    signals.Withdrawn: logging.DEBUG,
    signals.Accepted: logging.INFO,
    signals.AcceptedAgain: logging.WARNING,
    signals.Retried: logging.INFO,
    signals.Released: logging.WARNING,
    signals.ProviderHeld: logging.ERROR,
    signals.ProviderRecovered: logging.WARNING,
    signals.Failed: logging.ERROR,
    signals.ClaimLost: logging.WARNING,
    signals.Reaped: logging.WARNING,
    signals.Retained: logging.INFO,
    signals.FilesRemoved: logging.INFO,
    signals.Answered: logging.INFO,
}

# An attribute that every record has already.
_RENAMED: Final = {"process": "process_kind"}
_RENAMED_OF_MAIL: Final = _RENAMED | {"kind": "template"}


def event_name(signal: type[Signal]) -> str:
    """``PublishFailed`` is logged as ``publish_failed``."""
    return re.sub(r"(?<!^)(?=[A-Z])", "_", signal.__name__).lower()


def _shape(kind: type[Signal], channel: str) -> tuple[str, tuple[tuple[str, str], ...]]:
    """A signal's event name, and its fields as they are called in a record and by themselves."""
    renamed = _RENAMED_OF_MAIL if channel == "mail" else _RENAMED
    fields = ((renamed.get(field.name, field.name), field.name) for field in dataclasses.fields(kind))
    return event_name(kind), tuple(fields)


_shapes: Final[dict[tuple[type[Signal], str], tuple[str, tuple[tuple[str, str], ...]]]] = {}


class LogSignals:
    """A subscriber of ``Signals`` that writes to ``logger``. A signal that tells of nothing is not logged."""

    def __init__(self, logger: logging.Logger | None = None) -> None:
        self._logger = logger or logging.getLogger("outbox_mail")

    def __call__(self, signal: Signal) -> None:
        """Log it."""
        kind = type(signal)
        level = _EMPTY[kind](signal) if kind in _EMPTY else LEVELS.get(kind, logging.INFO)
        if level is None or not self._logger.isEnabledFor(level):
            return
        key = kind, getattr(signal, "channel", "mail")
        event, fields = _shapes.get(key) or _shapes.setdefault(key, _shape(*key))
        extra = {name: _plain(getattr(signal, field)) for name, field in fields}
        # As ``Logger.log`` does it, but for its search of the stack for who called: that is always this line.
        logger = self._logger
        logger.handle(logger.makeRecord(logger.name, level, __file__, 0, event, (), None, extra=extra))


def _plain(value: object) -> object:
    if isinstance(value, UUID):
        return str(value)
    return round(value, 6) if isinstance(value, float) else value


_EMPTY: Final[dict[type[Signal], Callable[[Any], int | None]]] = {
    signals.Reaped: lambda s: LEVELS[signals.Reaped] if s.released or s.given_up else None,
    signals.Retained: lambda s: LEVELS[signals.Retained] if s.count else None,
    signals.FilesRemoved: lambda s: (
        logging.WARNING if s.failed else LEVELS[signals.FilesRemoved] if s.removed else None
    ),
}
