"""Sending events to a destination once more, or for the first time when it is new."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import groupby
from operator import itemgetter
from typing import Any, Final
from uuid import UUID

from psycopg import Connection

from outbox_mail.constants import Priority
from outbox_mail.errors import UsageError
from outbox_mail.events.destinations.config import Described
from outbox_mail.events.destinations.patterns import as_like
from outbox_mail.events.fan_out import delivery_id, ordering_key
from outbox_mail.events.outbox import EVENTS
from outbox_mail.operations.audit_log import of_filter
from outbox_mail.operations.filters import Moment, aware, moment_parameters, moment_sql, storable
from outbox_mail.operations.messages.actions import who, why
from outbox_mail.outbox import audit_log
from outbox_mail.outbox.db.connections import patient
from outbox_mail.outbox.db.timeouts import BY_INDEX, set_for_transaction
from outbox_mail.outbox.status import Status

TAG: Final = "replay"
"""Deliveries that were made here have it."""
_BATCH: Final = 1000

_FIND: Final = f"""
    SELECT e.id, e.type FROM outbox_events e LEFT JOIN {EVENTS.table} d
        ON d.event_id = e.id AND d.destination = %(destination)s
    WHERE e.routed_at IS NOT NULL AND e.data IS NOT NULL AND (d.id IS NULL OR d.status = '{Status.SENT}')
        AND e.type LIKE ANY (%(wanted)s) AND e.type LIKE %(type)s
        AND {{conditions}}
    ORDER BY e.position"""

# All events of the selected entities, newest first. `|| ''` keeps a planner with outdated statistics from choosing
# the partial index on the destination, which it would scan once per event.
_HISTORY: Final = f"""
    SELECT k.entity_type, k.entity_id, e.id, EXISTS (
        SELECT FROM {EVENTS.table} d WHERE d.event_id = e.id AND d.destination = %(destination)s
            AND d.status || '' IN ('{Status.SENT}', '{Status.SENDING}')
        UNION ALL SELECT FROM {EVENTS.archive} a
        WHERE a.event_id = e.id AND a.destination = %(destination)s AND a.status = '{Status.SENT}')
    FROM (SELECT DISTINCT entity_type, entity_id FROM outbox_events WHERE id = ANY (%(ids)s)) k
    CROSS JOIN LATERAL (
        SELECT e.id, e.seq FROM outbox_events e
        WHERE e.entity_type = k.entity_type AND e.entity_id = k.entity_id ORDER BY e.seq) e
    ORDER BY k.entity_type, k.entity_id, e.seq DESC"""

_AGAIN: Final = f"""
    INSERT INTO {EVENTS.table} (id, event_id, destination, type, priority, entity_type, entity_id, ordering_key,
        ordering_seq, trace_context, blocks, tags, error_message, due_at)
    SELECT {delivery_id("e")}, e.id, %(destination)s, e.type, {Priority.BULK.value}, e.entity_type, e.entity_id,
        {ordering_key("%(destination)s::text", "e")}, e.seq, e.trace_context, %(blocks)s, ARRAY['{TAG}'], %(note)s,
        now() + make_interval(secs => coalesce(
            (%(before)s + row_number() OVER (ORDER BY e.position) - 1) / %(rate)s::float8, 0))
    FROM outbox_events e WHERE e.id = ANY (%(ids)s) AND e.data IS NOT NULL ORDER BY e.position
    ON CONFLICT (event_id, destination) DO NOTHING RETURNING event_id"""


@dataclass(frozen=True, slots=True, kw_only=True)
class Wanted:
    """Which events; None leaves a condition out."""

    type: str | None = None
    """Or a pattern, as the file of destinations has them: ``order.*``."""
    entity: tuple[str, str] | None = None
    since: Moment | None = None
    """Emitted since, and before ``until``."""
    until: Moment | None = None

    def __post_init__(self) -> None:
        for name, text in (("type", self.type), ("entity", "".join(self.entity) if self.entity else None)):
            if text is not None:
                storable(name, text)
        aware("since", self.since)
        aware("until", self.until)


@dataclass(frozen=True, slots=True)
class Found:
    """The events that would go, in their order."""

    ids: Sequence[UUID]
    by_type: Mapping[str, int]
    out_of_order: int = 0
    """The number that would arrive after a later event of the same entity."""


def find(connection: Connection[Any], destination: Described, wanted: Wanted) -> Found:
    """The events that ``destination`` wants by its file, and has taken or never got. Changes nothing.

    What waits for it goes anyway, and what it refused is requeued: neither is among them. May read all events.
    """
    conditions = ["true"]
    parameters: dict[str, Any] = {
        "destination": destination.name,
        "wanted": [as_like(pattern) for pattern in destination.events],
        "type": as_like(wanted.type or "*"),
    }
    if wanted.entity:
        conditions.append("e.entity_type = %(entity_type)s AND e.entity_id = %(entity_id)s")
        parameters |= {"entity_type": wanted.entity[0], "entity_id": wanted.entity[1]}
    if wanted.since is not None:
        # An index has when they were routed, which is never earlier.
        since = moment_sql("since")
        conditions.append(f"e.created_at >= {since} AND e.routed_at >= {since}")
        parameters |= moment_parameters("since", wanted.since)
    if wanted.until is not None:
        conditions.append(f"e.created_at < {moment_sql('until')}")
        parameters |= moment_parameters("until", wanted.until)
    with patient(connection), connection.transaction():
        connection.execute("SET TRANSACTION READ ONLY")
        connection.execute("SELECT set_config('statement_timeout', '0', true)")
        rows = connection.execute(_FIND.format(conditions=" AND ".join(conditions)), parameters).fetchall()
        ids = [id_ for id_, _ in rows]
        out_of_order = _count_out_of_order(connection, destination.name, ids)
    return Found(ids, Counter(type_ for _, type_ in rows), out_of_order)


def _count_out_of_order(connection: Connection[Any], destination: str, ids: list[UUID]) -> int:
    """Count the events that would take effect after a later event of their entity.

    A repeated event is in order if all later ones are repeated too. A missed one is not, because the receiver's inbox
    discards the repeats.
    """
    set_for_transaction(connection, BY_INDEX)
    rows = connection.execute(_HISTORY, {"destination": destination, "ids": ids})
    selected, count = set(ids), 0
    for _, history in groupby(rows, key=itemgetter(0, 1)):
        later_sent = later_not_repeated = False
        for *_, id_, sent in history:
            if id_ in selected and (later_not_repeated if sent else later_sent):
                count += 1
            later_sent |= sent
            later_not_repeated |= sent and id_ not in selected
    return count


def replay(
    connection: Connection[Any],
    destination: Described,
    ids: Sequence[UUID],
    *,
    by: str,
    reason: str,
    wanted: Wanted | None = None,
    rate: float | None = None,
) -> int:
    """Let these events go to ``destination`` in the order of ``ids``, which ``find`` gave; returns how many do.

    Each gets a new delivery in the place of the one that was SENT, with the priority of bulk. Its receiver sees the
    event's id again, so that an inbox lets it take no effect twice. A thousand in a transaction; what was done stays
    done when the connection breaks. ``wanted``, by which they were found, is for the journal. With ``rate``, so many
    are due each second, and later events of the same entities wait for them.
    """
    if rate is not None and not rate > 0:
        raise UsageError("rate", f"{rate:g} is too slow", "Give how many a second: 20")
    if not ids:
        return 0
    by, reason = who(by), why(reason)
    about = {"destination": destination.name, **of_filter(wanted)}
    with audit_log.noting(connection, EVENTS, "replay", by=by, reason=reason, about=about, message_ids=ids) as done:
        for start in range(0, len(ids), _BATCH):
            parameters = {
                "ids": list(ids[start : start + _BATCH]),
                "destination": destination.name,
                "blocks": destination.after_failure == "wait",
                "note": f"replayed by {by}: {reason}",
                "before": start,
                "rate": rate,
            }
            with connection.transaction():
                set_for_transaction(connection, BY_INDEX)
                connection.execute(
                    f"""DELETE FROM {EVENTS.table} WHERE event_id = ANY (%(ids)s)
                            AND destination = %(destination)s AND status = '{Status.SENT}'""",
                    parameters,
                )
                again = connection.execute(_AGAIN, parameters).fetchall()
            done.extend(event_id for (event_id,) in again)
    return len(done)


def chosen(described: Mapping[str, Described], name: str) -> Described:
    """The destination of that name. Raises ``UsageError`` that names those there are."""
    if name not in described:
        there = ", ".join(described) or "none"
        raise UsageError("destination", f"the file of destinations has no {name[:80]!r}", f"There are: {there}")
    return described[name]
