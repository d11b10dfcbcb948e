"""How each destination stands, at a cost that does not grow with its backlog beyond a bound."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from enum import StrEnum
from typing import Any, Final, NamedTuple

from psycopg import Connection

from outbox_mail.constants import COUNTED_UP_TO, TURN_HOLD
from outbox_mail.events.outbox import EVENTS
from outbox_mail.outbox.audit_log import END, RESUME
from outbox_mail.outbox.claim_conditions import in_force
from outbox_mail.outbox.status import Status


class State(StrEnum):
    """Whether a destination gets events just now."""

    OPEN = "open"
    HELD = "held"
    """It fails for all events. One of them tries it now and then."""
    PAUSED = "paused"
    """By a person."""
    MAINTENANCE = "maintenance"
    """Planned. It gets no request."""


@dataclass(frozen=True, slots=True)
class Standing:
    """One destination. Times are the database's."""

    destination: str
    state: State
    until: datetime | None
    """When a pause or maintenance ends by itself; None: it does not, or there is none."""
    reason: str
    """What was typed for a pause, or the error code for which it is held."""
    waiting: int
    """Events, counted up to 100,001."""
    oldest_waiting_age_seconds: float | None
    """Of those that don't wait behind another event of their entity; None: there is none among the oldest 1,000. What a
    hold kept has waited since its end."""
    blocked_entities: int
    """So many have a dead letter that keeps their later events waiting; counted likewise."""
    accepted_at: datetime | None
    """When it last took an event."""

    @property
    def in_words(self) -> str:
        """Its state, until when, and why."""
        until = f" until {self.until.astimezone(UTC):%Y-%m-%d %H:%M} UTC" if self.until else ""
        return f"{self.state}{until}{self.reason and f': {self.reason}'}"


class Unrouted(NamedTuple):
    """Events that no relay has looked at yet."""

    events: int
    """Counted up to 100,001."""
    oldest_age_seconds: float | None


_OLDEST: Final = 1000
_WAITS: Final = f"m.status <> '{Status.FAILED}' AND m.sent_at IS NULL"
_BLOCKS: Final = f"m.status = '{Status.FAILED}' AND m.blocks"


def _names(condition: str) -> str:
    """The destinations of such rows, by one look into an index for each."""
    one = f"SELECT m.destination FROM {EVENTS.table} m WHERE {condition} {{}} ORDER BY m.destination LIMIT 1"
    return f"""
        WITH RECURSIVE names(name) AS (
            ({one.format("")})
            UNION ALL SELECT ({one.format("AND m.destination > n.name")}) FROM names n WHERE n.name IS NOT NULL)
        SELECT n.name FROM names n WHERE n.name IS NOT NULL"""


# What a hold kept has waited since its end: else each planned maintenance would end with an alarm.
_LAST_END: Final = f"""SELECT max(j.noted_at) FROM (
        SELECT * FROM outbox_journal WHERE channel = '{EVENTS.name}' ORDER BY id DESC LIMIT 200) j
    WHERE j.action IN ('{RESUME}', '{END}') AND j.about ->> 'value' IN ('', n.name)"""
_OLDEST_WAITING: Final = f"""SELECT min(w.created_at) FROM (SELECT m.created_at, m.hold_id FROM {EVENTS.table} m
        WHERE m.destination = n.name AND {_WAITS} ORDER BY m.created_at LIMIT {_OLDEST}) w
    WHERE w.hold_id IS DISTINCT FROM {TURN_HOLD}"""
_STANDINGS: Final = f"""
    SELECT n.name,
        (SELECT count(*) FROM (SELECT FROM {EVENTS.table} m
            WHERE m.destination = n.name AND {_WAITS} LIMIT {COUNTED_UP_TO + 1}) w),
        extract(epoch FROM now() - (SELECT greatest(o.at, ({_LAST_END}))
            FROM ({_OLDEST_WAITING}) o(at) WHERE o.at IS NOT NULL))::float8,
        (SELECT count(DISTINCT b.ordering_key) FROM (SELECT m.ordering_key FROM {EVENTS.table} m
            WHERE m.destination = n.name AND {_BLOCKS} LIMIT {COUNTED_UP_TO + 1}) b),
        (SELECT m.sent_at FROM {EVENTS.table} m WHERE m.destination = n.name AND m.status <> '{Status.FAILED}'
            AND m.sent_at IS NOT NULL ORDER BY m.sent_at DESC LIMIT 1)
    FROM (SELECT * FROM ({_names(f"m.status <> '{Status.FAILED}'")}) a
        UNION SELECT * FROM ({_names(_BLOCKS)}) b) n
    ORDER BY n.name"""

# What keeps events for a reason of its own comes first: a destination that fails in its maintenance is not at fault.
_HOLDS: Final = f"""
    SELECT * FROM (SELECT h.value, CASE WHEN h.kind = 'breaker' THEN '{State.HELD}'
            WHEN h.kind = 'maintenance' OR starts_with(lower(h.reason), 'maintenance') THEN '{State.MAINTENANCE}'
            ELSE '{State.PAUSED}' END AS state,
        h.until, CASE WHEN h.kind = 'breaker' THEN coalesce(h.error_code, '') ELSE h.reason END AS reason
    FROM {EVENTS.holds} h WHERE h.scope IN ('all', 'provider') AND h.kind <> 'pace' AND {in_force("h")}) found
    ORDER BY array_position(ARRAY['{State.MAINTENANCE}', '{State.PAUSED}', '{State.HELD}'], state),
        until DESC NULLS FIRST"""


def standings(connection: Connection[Any]) -> Sequence[Standing]:
    """All destinations that have events, or had some that retention has left. Reads a bounded part of indexes."""
    holds = connection.execute(_HOLDS).fetchall()
    found = []
    for name, waiting, age_seconds, blocked, accepted_at in connection.execute(_STANDINGS).fetchall():
        _, state, until, reason = next((hold for hold in holds if hold[0] in {"", name}), (name, State.OPEN, None, ""))
        found.append(Standing(name, State(state), until, reason, waiting, age_seconds, blocked, accepted_at))
    return found


def unrouted(connection: Connection[Any]) -> Unrouted:
    """What waits for a relay to make its deliveries."""
    ((events, age_seconds),) = connection.execute(
        f"""SELECT (SELECT count(*) FROM (SELECT FROM outbox_events e
                WHERE e.routed_at IS NULL LIMIT {COUNTED_UP_TO + 1}) w),
            extract(epoch FROM now() - (SELECT e.created_at FROM outbox_events e
                WHERE e.routed_at IS NULL ORDER BY e.position LIMIT 1))::float8"""
    ).fetchall()
    return Unrouted(events, age_seconds)
