"""What the relay asks of the table: how much is out, what is due, what was lost on the way.

SQL as text on a psycopg connection; ``published_at`` and ``hold_id`` are all that is written, never a status. Every row
that a round looks at leaves the index of due rows in its transaction (published, parked under a hold, parked until
its turn) or by the ``expire`` that follows, so that no row is scanned again and again.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from datetime import datetime
from functools import cache
from operator import itemgetter
from typing import Any, Final, NamedTuple
from uuid import UUID

from psycopg import Connection

from outbox_mail.constants import TURN_HOLD, Priority
from outbox_mail.outbox.claim_conditions import covering_hold, is_head, out_by_route, relay_may_expire_sql
from outbox_mail.outbox.db.locks import AdvisoryLock
from outbox_mail.outbox.holds.parking import park
from outbox_mail.outbox.holds.throttle import SHARE, crowd_hold, pace_of
from outbox_mail.outbox.process_registry import FRESH_SECONDS, KILLED_AT
from outbox_mail.outbox.records import Outbox
from outbox_mail.outbox.status import Status

SILENT_SECONDS: Final = 20.0
"""A worker writes its progress down every 5 s. One that has not for so long was killed, or hangs."""
BROKER_LOST: Final = "broker_lost_seconds"
"""Among a worker's details: how long before its report it lost the broker."""

# Asking the enumeration costs as much as all else that a row costs here.
_PRIORITIES: Final = {priority.value: priority for priority in Priority}
# Subtracting from -infinity, which an INSERT by hand may bring, is an error before PostgreSQL 17.
_EARLIEST: Final = "0001-01-01T00:00:00Z"
_PENDING: Final = f"m.status = '{Status.PENDING}'"
_OUT: Final = f"{_PENDING} AND m.published_at IS NOT NULL"


class DueRow(NamedTuple):
    """One row to publish."""

    id: str
    """As the broker carries it."""
    priority: Priority
    age_seconds: float
    """Since it became due."""
    trace_context: Mapping[str, Any] | None


class Taken(NamedTuple):
    """What became of the rows that one round looked at."""

    rows: tuple[DueRow, ...]
    """To be published before the commit."""
    at: datetime | None
    """When these were marked, by the database's clock; None: there are none."""
    total: int
    """How many rows were looked at."""
    expired: int


@cache
def _count_out_sql(outbox: Outbox) -> str:
    return f"""
        SELECT r.priority, (SELECT count(*) FROM (
            SELECT FROM {outbox.table} m
            WHERE {_OUT} AND m.priority = r.priority AND m.due_at <= now() LIMIT %(bound)s) counted),
            (SELECT count(*) FROM outbox_processes p
            WHERE p.kind = 'relay' AND p.progress_at > now() - make_interval(secs => %(fresh_seconds)s))
        FROM unnest(%(priorities)s::smallint[]) r(priority)"""


def count_out(connection: Connection[Any], outbox: Outbox, *, bound: int) -> tuple[dict[Priority, int], int]:
    """Count what is out and not in a countdown, up to ``bound`` of each priority, and the relays that share the window.

    What another relay has taken and not committed yet is not seen.
    """
    rows = connection.execute(
        _count_out_sql(outbox),
        {"bound": bound, "priorities": list(_PRIORITIES), "fresh_seconds": FRESH_SECONDS},
    ).fetchall()
    return {_PRIORITIES[priority]: count for priority, count, _ in rows}, max(1, *(row[2] for row in rows))


@cache
def _take_sql(outbox: Outbox) -> str:
    hold = covering_hold(outbox)
    fates, route = "looked_at", "NULL"
    if outbox.route:
        fates, route = "shared_out", f"m.{outbox.route}"
    shared_out = (
        f"""
        shared_out AS MATERIALIZED (
            SELECT l.id, l.priority, l.trace_context, l.age, l.route,
                CASE WHEN l.fate = 'published'
                    AND least({SHARE}, ceil({pace_of("h")})) - coalesce(o.rows, 0) < row_number() OVER (
                        PARTITION BY l.route, l.fate ORDER BY l.priority, l.age DESC)
                    THEN 'crowded' ELSE l.fate END AS fate
            FROM looked_at l LEFT JOIN ({out_by_route(outbox)}) o USING (route)
                LEFT JOIN {outbox.holds} h ON h.scope = 'provider' AND h.value = l.route AND h.kind = 'pace'),"""
        if outbox.route
        else ""
    )
    return f"""
        WITH room AS (
            SELECT pg_advisory_xact_lock_shared({AdvisoryLock.REPAIR}), set_config('synchronous_commit', 'off', true),
                r.priority, r.places
            FROM unnest(%(priorities)s::smallint[], %(places)s::int[]) r(priority, places)),
        looked_at AS MATERIALIZED (
            SELECT d.* FROM room r CROSS JOIN LATERAL (
                SELECT m.id, m.priority, m.trace_context, {route} AS route,
                    extract(epoch FROM now() - greatest(m.due_at, '{_EARLIEST}'))::float8 AS age,
                    CASE WHEN m.expires_at <= now() AND {relay_may_expire_sql(outbox)} THEN 'expired'
                        WHEN EXISTS ({hold}) THEN 'held'
                        WHEN NOT {is_head(outbox)} THEN 'out_of_turn'
                        ELSE 'published' END AS fate
                FROM {outbox.table} m
                WHERE {_PENDING} AND m.published_at IS NULL AND m.hold_id IS NULL
                    AND m.priority = r.priority AND m.due_at <= now()
                ORDER BY m.due_at LIMIT r.places FOR UPDATE OF m SKIP LOCKED) d
            LIMIT %(limit)s),{shared_out}
        published AS (
            UPDATE {outbox.table} m SET published_at = now()
            WHERE m.id = ANY (ARRAY(SELECT l.id FROM {fates} l WHERE l.fate = 'published')) AND {_PENDING}),
        parked AS (
            UPDATE {outbox.table} m SET hold_id = ({hold})
            WHERE m.id = ANY (ARRAY(SELECT l.id FROM {fates} l WHERE l.fate = 'held')) AND {_PENDING}),
        behind AS (
            UPDATE {outbox.table} m SET hold_id = {TURN_HOLD}
            WHERE m.id = ANY (ARRAY(SELECT l.id FROM {fates} l WHERE l.fate = 'out_of_turn')) AND {_PENDING})
        SELECT l.fate, l.id::text, l.priority, l.age, l.trace_context, now(), l.route FROM {fates} l"""


def take(
    connection: Connection[Any],
    outbox: Outbox,
    room: Mapping[Priority, int],
    *,
    limit: int,
    provider: str | None,
) -> Taken:
    """Look at up to ``limit`` due rows, the urgent first, up to ``room`` of each priority, and mark them.

    Call it in a transaction: the rows in ``Taken.rows`` are marked published, which must become true before the commit.
    Rows under a hold are parked under it, rows behind an unfinished one of their ordering key until their turn; expired
    ones are counted and left to ``transitions.expire``. Rows locked by somebody (another relay) are skipped. Shares
    ``AdvisoryLock.REPAIR`` until the transaction ends, whose commit then does not wait for the disk: workers wait for
    it, and marks that a crash takes back only have ids published twice. ``provider`` decides which provider's holds
    apply; None: no provider's.

    Where rows name their provider, no one has more than ``SHARE`` out: the rest of its rows wait as for its limit.
    """
    places = {priority: count for priority, count in sorted(room.items()) if count > 0}
    if not places:
        return Taken((), None, 0, 0)
    found = connection.execute(
        _take_sql(outbox),
        {
            "priorities": [priority.value for priority in places],
            "places": list(places.values()),
            "limit": limit,
            "only_provider": provider,
        },
        binary=True,
    ).fetchall()
    fates = Counter(map(itemgetter(0), found))
    if fates["crowded"]:
        crowded = defaultdict(list)
        for fate, id_, *_, route in found:
            if fate == "crowded":
                crowded[route].append(UUID(id_))
        for route, ids in crowded.items():
            park(connection, outbox, ids, crowd_hold(connection, outbox, route))
    return Taken(
        rows=tuple(
            DueRow(id_, _PRIORITIES[priority], age, trace if type(trace) is dict else None)
            for fate, id_, priority, age, trace, *_ in found
            if fate == "published"
        ),
        at=found[0][5] if fates["published"] else None,
        total=len(found),
        expired=fates["expired"],
    )


def free_lost(
    connection: Connection[Any],
    outbox: Outbox,
    priority: Priority,
    *,
    before: datetime,
    seconds: float,
    limit: int,
) -> int:
    """Take back that rows are out which nobody claimed for ``seconds``: the relay publishes them again.

    What was out when a worker fell silent, was killed, or lost the broker, is not waited for that long: it may have had
    their ids, or the broker may have handed them to a connection that was dead by then. Only rows published before
    ``before`` are freed, since later ones may still wait in the broker; the longest out first, up to ``limit``. Rows
    locked by somebody are left.
    """
    return connection.execute(
        f"""WITH lost AS MATERIALIZED (
                SELECT greatest(now() - make_interval(secs => %(seconds)s), max(w.lost_at) + interval '5 s') AS at
                FROM (SELECT greatest((p.details ->> '{KILLED_AT}')::timestamptz,
                        p.progress_at - CASE WHEN p.progress_at < now() - make_interval(secs => {SILENT_SECONDS})
                        THEN interval '0' ELSE make_interval(secs => (p.details ->> '{BROKER_LOST}')::float8) END
                        ) AS lost_at
                    FROM outbox_processes p WHERE p.kind = 'worker') w)
            UPDATE {outbox.table} m SET published_at = NULL WHERE {_PENDING} AND m.id = ANY (ARRAY(
                SELECT m.id FROM {outbox.table} m
                WHERE {_OUT} AND m.priority = %(priority)s
                    AND m.published_at < least(%(before)s, (SELECT at FROM lost)) AND m.due_at < (SELECT at FROM lost)
                ORDER BY m.published_at LIMIT %(limit)s FOR UPDATE OF m SKIP LOCKED))""",
        {"priority": priority.value, "seconds": seconds, "before": before, "limit": limit},
    ).rowcount


def free_out(connection: Connection[Any], outbox: Outbox, *, limit: int) -> int:
    """Take back that rows are out, countdowns included, up to ``limit``, because the broker lost them.

    Rows that a worker is just claiming are left alone: it has their ids. A row that somebody else keeps locked is found
    by ``free_lost`` in the end.
    """
    return connection.execute(
        f"""UPDATE {outbox.table} m SET published_at = NULL WHERE {_PENDING} AND m.id = ANY (ARRAY(
            SELECT m.id FROM {outbox.table} m WHERE {_OUT} LIMIT %(limit)s FOR UPDATE OF m SKIP LOCKED))""",
        {"limit": limit},
    ).rowcount


def unpublish(connection: Connection[Any], outbox: Outbox, ids: Sequence[UUID]) -> int:
    """Take back that ids are out, because the broker did not take them: the relay publishes them when due."""
    return connection.execute(
        f"""UPDATE {outbox.table} SET published_at = NULL
            WHERE id = ANY (%(ids)s) AND status = '{Status.PENDING}' AND published_at IS NOT NULL""",
        {"ids": list(ids)},
    ).rowcount
