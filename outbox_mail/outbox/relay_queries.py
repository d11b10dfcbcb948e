"""The queries with which the relay finds messages to publish or republish.

The queries never change a message's status, only ``published_at``, ``due_at`` and ``hold_id``. Every message that a
poll selects is published, put on hold or expired, so the next poll does not scan it again.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime
from functools import cache
from operator import itemgetter
from types import MappingProxyType
from typing import Any, Final, NamedTuple
from uuid import UUID

from psycopg import Connection
from psycopg.types.json import Jsonb

from outbox_mail.constants import ORDERING_HOLD_ID, Priority
from outbox_mail.outbox.claim_conditions import (
    build_match_ids_sql,
    build_predecessors_finished_sql,
    build_relay_can_expire_sql,
)
from outbox_mail.outbox.holds.conditions import build_active_hold_ids_sql, build_blocking_hold_sql
from outbox_mail.outbox.holds.kinds import IS_THROTTLE
from outbox_mail.outbox.holds.parking import get_or_create_throttle, put_messages_on_hold
from outbox_mail.outbox.process_registry import FRESH_SECONDS
from outbox_mail.outbox.records import Outbox, format_uuid_array
from outbox_mail.outbox.status import Status

HEARTBEAT_TIMEOUT_SECONDS: Final = 20.0
"""The heartbeat age at which a worker is assumed dead or hung. Workers write a heartbeat every 5 s."""

# Use a lookup table, because calling ``Priority(value)`` would double the cost of processing a row.
_PRIORITIES: Final = {priority.value: priority for priority in Priority}
# A raw INSERT may use -infinity, and subtracting that is an error before PostgreSQL 17.
_EARLIEST: Final = "0001-01-01T00:00:00Z"
_PENDING: Final = f"m.status = '{Status.PENDING}'"
_PUBLISHED: Final = f"{_PENDING} AND m.published_at IS NOT NULL"

IndexRange = tuple[int | None, Priority]
"""A hold id and a priority, whose rows a poll reads in order of ``due_at``. The id is None for unparked rows."""


class DueRow(NamedTuple):
    """A message that is due for delivery and ready to be published to the broker."""

    id: str
    """The message id as a string, as sent to the broker."""
    priority: Priority
    age_seconds: float
    """The time since the row became due."""
    trace_context: Mapping[str, Any] | None
    route: str | None = None
    """The provider that the row names, if the channel's rows name one."""
    hold_id: int | None = None
    """The throttle or ended hold under which the row was parked, if any."""


class Allowances(NamedTuple):
    """The number of messages that one poll may publish from each backlog and for each event destination."""

    backlogs: Sequence[tuple[int, Priority, int]] = ()
    """The id of a throttle or ended hold, a priority, and the number of its parked messages to take.

    The backlogs are served in this order until they have half of the poll's places at that priority.
    """
    routes: Mapping[tuple[str, Priority], int] = {}
    other_routes: int | None = None
    """The allowance of a provider that is not in ``routes``, or None for no limit."""


class DueBatch(NamedTuple):
    """The result of one poll for due rows."""

    rows: tuple[DueRow, ...]
    """The rows to publish before committing."""
    at: datetime | None
    """The database time at which ``rows`` were marked as published, or None if there are none."""
    total: int
    """The number of rows selected, including parked and expired ones."""
    expired: int
    throttles: Mapping[int, str] = {}
    """The id and provider of each throttle under which rows were parked."""
    reached_ages: Mapping[IndexRange, float] = {}
    """The age of the last row selected from each range, or 0 if the poll read the range to its end."""


class PublishedCount(NamedTuple):
    """The number of due messages that are published but not claimed, and the number of active relays."""

    messages: dict[Priority, int]
    relays: int
    oldest: datetime
    """The earliest publish time of those messages, or the current time if there are none."""


@cache
def _build_count_published_sql(outbox: Outbox) -> str:
    return f"""
        SELECT r.priority, c.count, greatest(least(c.oldest, now()), 'epoch'),
            (SELECT count(*) FROM outbox_processes p
            WHERE p.kind = 'relay' AND p.progress_at > now() - make_interval(secs => %(fresh_seconds)s))
        FROM unnest(%(priorities)s::smallint[], %(lost_before)s::timestamptz[]) r(priority, lost_before)
        CROSS JOIN LATERAL (
            SELECT count(*), min(published_at) AS oldest FROM (
                SELECT m.published_at FROM {outbox.table} m
                WHERE {_PUBLISHED} AND m.priority = r.priority AND m.due_at <= now()
                    AND m.published_at >= greatest(%(since)s::timestamptz, r.lost_before, '-infinity')
                ORDER BY m.published_at LIMIT %(bound)s) counted) c"""


def count_published_messages(
    connection: Connection[Any], outbox: Outbox, *, bound: int
) -> tuple[dict[Priority, int], int]:
    """Count the due messages that are published but not yet claimed.

    Returns the counts by priority and the number of active relays. Each count is capped at ``bound``, and excludes
    changes that another relay has not committed yet.
    """
    counted = count_published_since(connection, outbox, None, bound=bound)
    return counted.messages, counted.relays


def count_published_since(
    connection: Connection[Any],
    outbox: Outbox,
    since: datetime | None,
    *,
    bound: int,
    lost_before: Mapping[Priority, datetime] = MappingProxyType({}),
) -> PublishedCount:
    """Count as ``count_published_messages`` does, but skip the messages that were published before ``since``.

    ``lost_before`` may give a later time for each priority.
    """
    rows = connection.execute(
        _build_count_published_sql(outbox),
        {
            "bound": bound,
            "since": since,
            "priorities": list(_PRIORITIES),
            # The array must not contain NULL, because a command's session may have array_nulls off.
            "lost_before": [lost_before.get(priority, datetime.fromisoformat(_EARLIEST)) for priority in Priority],
            "fresh_seconds": FRESH_SECONDS,
        },
    ).fetchall()
    return PublishedCount(
        messages={_PRIORITIES[priority]: count for priority, count, _, _ in rows},
        relays=max(1, *(relays for _, _, _, relays in rows)),
        oldest=min(oldest for _, _, oldest, _ in rows),
    )


@cache
def _build_take_due_rows_sql(outbox: Outbox, *, with_backlogs: bool = False) -> str:
    hold = build_blocking_hold_sql(outbox)
    route = f"m.{outbox.route}" if outbox.route else "NULL::text"
    select = f"""SELECT m.id, m.priority, m.trace_context, {route} AS route, m.hold_id,
            extract(epoch FROM now() - least(greatest(m.due_at, '{_EARLIEST}'), now()))::float8 AS age,
            CASE WHEN m.expires_at <= now() AND {build_relay_can_expire_sql(outbox)} THEN 'expired'
                WHEN m.due_at > now() THEN 'not_due'
                WHEN EXISTS ({hold}) THEN 'held'
                WHEN NOT {build_predecessors_finished_sql(outbox)} THEN 'out_of_turn'
                ELSE 'published' END AS fate
        FROM {outbox.table} m"""
    floor = "m.due_at >= coalesce(now() - make_interval(secs => {}.max_age), '-infinity')"
    candidates = f"""{select}
        WHERE {_PENDING} AND m.published_at IS NULL AND m.hold_id IS NULL
            AND m.priority = r.priority AND m.due_at <= now() AND {floor.format("r")}
        ORDER BY m.due_at LIMIT r.places FOR UPDATE OF m SKIP LOCKED"""
    fates = {
        "'published'": "published_at = now(), hold_id = NULL",
        "'held'": f"hold_id = ({hold})",
        "'out_of_turn'": f"hold_id = {ORDERING_HOLD_ID}",
    }
    if with_backlogs:
        # A hold may have become active again since the caller listed it.
        candidates = f"""
            (SELECT w.* FROM unnest(%(holds)s::bigint[], %(hold_priorities)s::smallint[], %(hold_places)s::int[],
                %(hold_max_ages)s::float8[]) b (hold_id, priority, places, max_age)
            CROSS JOIN LATERAL ({select}
                WHERE m.hold_id = b.hold_id AND m.priority = b.priority AND {floor.format("b")}
                ORDER BY m.due_at LIMIT b.places FOR UPDATE OF m SKIP LOCKED) w
            WHERE b.priority = r.priority AND b.hold_id <> ALL ({build_active_hold_ids_sql(outbox)})
            LIMIT (least(r.places, %(limit)s) + 1) / 2)
            UNION ALL SELECT * FROM ({candidates}) f LIMIT r.places"""
        fates["ANY ('{not_due,crowded}') AND l.hold_id IS NOT NULL"] = "hold_id = NULL"
    fate = "l.fate"
    if outbox.has_destinations:
        fate = """CASE WHEN l.fate = 'published'
            AND row_number() OVER (PARTITION BY l.route, l.priority, l.fate ORDER BY l.age DESC)
                > coalesce((%(routes)s::jsonb ->> (l.priority || ' ' || l.route))::int, %(other_routes)s::int)
            THEN 'crowded' ELSE l.fate END"""
    updates = ",".join(
        f"""update_{number} AS (UPDATE {outbox.table} m SET {assignments}
            WHERE m.id = ANY (ARRAY(SELECT l.id FROM decided l WHERE l.fate = {matches})) AND {_PENDING})"""
        for number, (matches, assignments) in enumerate(fates.items())
    )
    return f"""
        WITH room AS (
            SELECT set_config('synchronous_commit', 'off', true), r.priority, r.places, r.max_age
            FROM unnest(%(priorities)s::smallint[], %(places)s::int[], %(max_ages)s::float8[])
                r(priority, places, max_age)),
        decided AS MATERIALIZED (
            SELECT {fate} AS fate, l.id, l.priority, l.age, l.trace_context, l.route, l.hold_id
            FROM (SELECT d.* FROM room r CROSS JOIN LATERAL ({candidates}) d LIMIT %(limit)s) l),
        {updates}
        SELECT l.fate, l.id::text, l.priority, l.age, l.trace_context, l.route, l.hold_id, now() FROM decided l"""


def take_due_rows(
    connection: Connection[Any],
    outbox: Outbox,
    capacity: Mapping[Priority, int],
    *,
    limit: int,
    provider: str | None,
    allowances: Allowances = Allowances(),  # noqa: B008 - immutable
    max_ages: Mapping[IndexRange, float] = MappingProxyType({}),
) -> DueBatch:
    """Select up to ``limit`` due messages in priority order, mark them as published and return them.

    Call this in a transaction, and send the returned rows to the broker before committing. Messages that cannot be
    delivered yet, for example because of a pause, or that exceed their provider's allowance, are parked instead.
    The poll skips rows that have been due for more seconds than ``max_ages`` gives for their range.

    The transaction turns off ``synchronous_commit`` to reduce latency. At worst, a database crash causes a message
    id to be published twice.
    """
    available = {priority: count for priority, count in sorted(capacity.items()) if count > 0}
    if not available:
        return DueBatch(rows=(), at=None, total=0, expired=0)
    found = connection.execute(
        _build_take_due_rows_sql(outbox, with_backlogs=bool(allowances.backlogs)),
        {"limit": limit, "only_provider": provider, **_build_capacity_parameters(available, allowances, max_ages)},
        binary=True,
    ).fetchall()
    fates = Counter(map(itemgetter(0), found))
    throttles = {}
    if fates["crowded"]:
        throttles = _park_crowded_rows(connection, outbox, found)
    published_at = None
    if fates["published"]:
        *_, published_at = found[0]
    return DueBatch(
        rows=tuple(
            DueRow(id_, _PRIORITIES[priority], age, trace if type(trace) is dict else None, route, hold_id)
            for fate, id_, priority, age, trace, route, hold_id, _ in found
            if fate == "published"
        ),
        at=published_at,
        total=len(found),
        expired=fates["expired"],
        throttles=throttles,
        reached_ages=_find_reached_ages(found, available, limit),
    )


def _build_capacity_parameters(
    capacity: Mapping[Priority, int], allowances: Allowances, max_ages: Mapping[IndexRange, float]
) -> dict[str, Any]:
    """Return the SQL parameters that limit what a poll takes at each priority, from each backlog and for each route."""
    backlogs = allowances.backlogs
    return {
        "priorities": [priority.value for priority in capacity],
        "places": list(capacity.values()),
        "max_ages": _format_ages(max_ages.get((None, priority)) for priority in capacity),
        "holds": [hold_id for hold_id, _, _ in backlogs],
        "hold_priorities": [priority.value for _, priority, _ in backlogs],
        "hold_places": [places for _, _, places in backlogs],
        "hold_max_ages": _format_ages(max_ages.get((hold_id, priority)) for hold_id, priority, _ in backlogs),
        "routes": Jsonb({f"{priority.value} {name}": room for (name, priority), room in allowances.routes.items()}),
        "other_routes": allowances.other_routes,
    }


def _format_ages(ages: Iterable[float | None]) -> str:
    """Return an array literal. A list's type would depend on its values, and each type needs its own query plan."""
    return "{" + ",".join("NULL" if age is None else str(age) for age in ages) + "}"


def _park_crowded_rows(connection: Connection[Any], outbox: Outbox, found: Sequence[Any]) -> dict[int, str]:
    """Park the rows that exceed their provider's allowance. Return the id and provider of each throttle used."""
    crowded = defaultdict(list)
    for fate, id_, _, _, _, route, _, _ in found:
        if fate == "crowded":
            crowded[route].append(UUID(id_))
    throttles = {}
    # Sorted, so that two relays that create the same throttles cannot deadlock.
    for route, ids in sorted(crowded.items()):
        hold_id = get_or_create_throttle(connection, outbox, route)
        throttles[hold_id] = route
        put_messages_on_hold(connection, outbox, ids, hold_id)
    return throttles


def _find_reached_ages(found: Sequence[Any], capacity: Mapping[Priority, int], limit: int) -> dict[IndexRange, float]:
    ages: dict[IndexRange, float] = {}
    for _, _, priority, age, _, _, hold_id, _ in found:
        key = (hold_id, _PRIORITIES[priority])
        ages[key] = min(age, ages.get(key, age))
    counts = Counter(map(itemgetter(2), found))
    # The priorities are read in order, so those after the one that filled the batch were not read at all.
    for priority, places in capacity.items():
        if counts[priority] < min(places, limit):
            ages[None, priority] = 0.0
        limit -= counts[priority]
    return ages


def find_unclaimed(connection: Connection[Any], outbox: Outbox, ids: Iterable[str]) -> dict[str, bool]:
    """Return the published messages that no worker has taken, each with whether it was parked behind a limit."""
    # The status is not in the WHERE clause, or the planner might scan a partial index instead of the primary key.
    rows = connection.execute(
        f"""SELECT id::text, is_parked FROM (
                SELECT m.id, {_PUBLISHED} AND m.due_at <= now() AS is_waiting,
                    m.hold_id = ANY (ARRAY(SELECT h.id FROM {outbox.holds} h WHERE {IS_THROTTLE}))
                        IS TRUE AS is_parked
                FROM {outbox.table} m WHERE m.id = ANY (%s::uuid[]) OFFSET 0) m
            WHERE is_waiting OR is_parked""",
        [format_uuid_array(ids)],
    )
    return dict(rows.fetchall())


def mark_lost_for_republishing(
    connection: Connection[Any],
    outbox: Outbox,
    priority: Priority,
    *,
    before: datetime,
    seconds: float,
    limit: int,
) -> int:
    """Mark up to ``limit`` lost messages for republishing, and return the number marked.

    A message is lost if it has been due for the given number of seconds, and was neither published nor renewed in
    that time. Messages published at or after ``before`` are skipped, because they may still be in the broker's queue.
    """
    return connection.execute(
        f"""UPDATE {outbox.table} m SET published_at = NULL WHERE {_PENDING} AND m.id = ANY (ARRAY(
            SELECT m.id FROM {outbox.table} m
            WHERE {_PUBLISHED} AND m.priority = %(priority)s
                AND m.published_at < least(%(before)s, now() - make_interval(secs => %(seconds)s))
                AND m.due_at < now() - make_interval(secs => %(seconds)s)
            ORDER BY m.published_at LIMIT %(limit)s FOR UPDATE OF m SKIP LOCKED))""",
        {"priority": priority.value, "seconds": seconds, "before": before, "limit": limit},
    ).rowcount


def resume_postponed_message(connection: Connection[Any], outbox: Outbox, id_: UUID, claims: int) -> bool:
    """End the delay of a message that this worker postponed, and mark the message as published.

    The caller must then queue the message. Returns False if the message is locked, or has been claimed, cancelled or
    put on hold since it was postponed.
    """
    resumed = connection.execute(
        f"""UPDATE {outbox.table} SET due_at = least(due_at, now()), published_at = now() WHERE id = (
            SELECT m.id FROM {outbox.table} m
            WHERE m.id = %(id)s AND m.claims = %(claims)s AND {_PENDING} AND m.hold_id IS NULL
            FOR UPDATE SKIP LOCKED)""",
        {"id": id_, "claims": claims},
    )
    return resumed.rowcount == 1


def renew_published(connection: Connection[Any], outbox: Outbox, ids: Sequence[UUID]) -> None:
    """Record that a worker still holds these unclaimed messages, so that the relay does not publish them again."""
    # The status is checked outside the subquery, or the planner might scan a partial index instead of the primary key.
    connection.execute(
        f"""UPDATE {outbox.table} m SET published_at = now() WHERE m.id = ANY (ARRAY(
            SELECT m.id FROM (SELECT id, status, published_at FROM {outbox.table}
                WHERE id = ANY (%s::uuid[]) FOR UPDATE SKIP LOCKED OFFSET 0) m WHERE {_PUBLISHED}))""",
        [format_uuid_array(ids)],
    )


def unpublish(connection: Connection[Any], outbox: Outbox, ids: Sequence[UUID]) -> int:
    """Mark the given messages as unpublished, so that the relay publishes them again. Return the number updated.

    Locked messages are skipped. The relay later recovers them as lost ones.
    """
    return connection.execute(
        f"""UPDATE {outbox.table} m SET published_at = NULL
            WHERE {build_match_ids_sql(outbox, wait_for_lock=False)} AND {_PUBLISHED}""",
        {"ids": format_uuid_array(ids)},
    ).rowcount
