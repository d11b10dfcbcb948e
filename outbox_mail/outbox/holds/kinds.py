"""The kinds of hold, and the questions that code asks about them, in Python and in SQL.

Each SQL condition reads the hold aliased as ``h``, and lists the kinds that it matches. A new kind therefore matches
none of them until it is added to a predicate of ``HoldKind``.
"""

from collections.abc import Iterable
from enum import StrEnum
from typing import Final

_MAINTENANCE_PREFIX: Final = "maintenance"


class HoldKind(StrEnum):
    """The reason why a hold delays messages, as stored in its ``kind`` column."""

    PAUSE = "pause"
    """An operator stopped the messages, starting immediately."""
    BREAKER = "breaker"
    """The circuit breaker of a failing provider or destination."""
    THROTTLE = "pace"
    """The place where messages wait for a rate or concurrency limit."""
    MAINTENANCE = "maintenance"
    """A window that an operator or the destinations file scheduled."""

    @property
    def stops_messages(self) -> bool:
        """Whether the hold keeps workers from sending while it is in effect. A throttle only queues its messages."""
        return self in {HoldKind.PAUSE, HoldKind.BREAKER, HoldKind.MAINTENANCE}

    @property
    def is_deliberate(self) -> bool:
        """Whether a person decided on the hold, rather than a worker or the relay."""
        return self in {HoldKind.PAUSE, HoldKind.MAINTENANCE}


def is_maintenance(kind: str, reason: str) -> bool:
    """Return whether a hold is a maintenance window, or a pause whose reason starts with "maintenance"."""
    if kind == HoldKind.PAUSE:
        return reason.lower().startswith(_MAINTENANCE_PREFIX)
    return kind == HoldKind.MAINTENANCE


def build_is_maintenance_sql(hold: str) -> str:
    """Return the SQL form of ``is_maintenance()`` for the hold with the given alias."""
    return f"""({hold}.kind = '{HoldKind.MAINTENANCE}'
        OR {hold}.kind = '{HoldKind.PAUSE}' AND starts_with(lower({hold}.reason), '{_MAINTENANCE_PREFIX}'))"""


def format_kinds_sql(kinds: Iterable[HoldKind]) -> str:
    """Return the kinds as SQL literals, separated by commas."""
    return ", ".join(f"'{kind}'" for kind in kinds)


DELIBERATE_KINDS_SQL: Final = format_kinds_sql(kind for kind in HoldKind if kind.is_deliberate)
_STOPPING_KINDS_SQL: Final = format_kinds_sql(kind for kind in HoldKind if kind.stops_messages)

# Most holds match, so IS TRUE keeps the planner from reading the whole index for this condition.
STOPS_MESSAGES: Final = f"(h.kind IN ({_STOPPING_KINDS_SQL})) IS TRUE"
IS_DELIBERATE: Final = f"h.kind IN ({DELIBERATE_KINDS_SQL})"
IS_PAUSE: Final = f"h.kind = '{HoldKind.PAUSE}'"
IS_BREAKER: Final = f"h.kind = '{HoldKind.BREAKER}'"
IS_THROTTLE: Final = f"h.kind = '{HoldKind.THROTTLE}'"
IS_MAINTENANCE_WINDOW: Final = f"h.kind = '{HoldKind.MAINTENANCE}'"
