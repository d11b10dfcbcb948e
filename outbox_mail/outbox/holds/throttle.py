"""Holds back rate-limited messages and releases them at the permitted rate.

Each throttle is a row in the holds table. Unlike a pause, a throttle does not prevent workers from claiming new
messages.
"""

from __future__ import annotations

from functools import cache
from typing import Any, Final

from psycopg import Connection

from outbox_mail.outbox.claim_conditions import ON_HOLD_CONFLICT, build_published_per_provider_sql
from outbox_mail.outbox.records import Outbox
from outbox_mail.outbox.status import Status

RELEASE_RATE_FACTOR: Final = 1.02
"""The rate at which throttled messages are released, as a multiple of the rate limit.

Releasing slightly too many messages ensures that the full rate is used. Workers postpone the excess messages again.
"""
RATE_GROWTH: Final = 0.05
"""The fraction by which a throttle's release rate increases each second.

A worker resets the rate when it hits the limit. Without the increase, a raised or removed limit would go unnoticed.
"""
ROUTE_RATE_GROWTH: Final = 0.5
"""The equivalent of ``RATE_GROWTH`` for event destinations. It is higher because their speed changes quickly."""
MAX_PUBLISHED_PER_ROUTE: Final = 1000
"""The maximum number of published, unclaimed events per destination, so that a slow destination cannot block others.

A destination with a known rate is further limited to the events that it can accept in one second. A lower maximum
would split a backlog into small Celery tasks, and each task costs as much as two sends.
"""
MAX_RATE: Final = 100_000
CATCH_UP_SECONDS: Final = 1.0
"""The maximum number of seconds of unused rate-limit capacity that a delayed relay may catch up on."""


def build_release_rate_sql(hold: str) -> str:
    """Return a SQL expression for the number of messages per second that a throttle releases.

    ``hold`` is the table alias of the throttle's row.
    """
    return f"({hold}.rows_per_second * {RELEASE_RATE_FACTOR} + 1)"


def upsert_throttle(
    connection: Connection[Any],
    outbox: Outbox,
    scope: str,
    value: str,
    rows_per_second: float,
    *,
    guessed: bool = False,
) -> int:
    """Create or update the throttle of a provider or recipient domain. Return its id in the holds table.

    Set ``guessed`` to True if the rate is only an estimate, so that it does not overwrite a measured rate.
    """
    found = connection.execute(
        f"SELECT id, rows_per_second FROM {outbox.holds} WHERE scope = %s AND value = %s AND kind = 'pace'",
        [scope, value],
    ).fetchone()
    if found is None or (
        (not guessed or found[1] == MAX_RATE) and abs(found[1] - rows_per_second) > rows_per_second / 10
    ):
        found = connection.execute(
            f"""INSERT INTO {outbox.holds} (scope, value, kind, reason, held_by, rows_per_second, freed_at)
                VALUES (%s, %s, 'pace', 'rate limit reached', 'outbox-mail', %s, now())
                {ON_HOLD_CONFLICT} DO UPDATE SET rows_per_second = excluded.rows_per_second
                RETURNING id, rows_per_second""",
            [scope, value, rows_per_second],
        ).fetchone()
    return int(found[0]) if found else 0


def get_or_create_throttle(connection: Connection[Any], outbox: Outbox, provider: str) -> int:
    """Return the id of a provider's throttle. If there is none, create a throttle with the maximum rate."""
    connection.execute(
        f"""INSERT INTO {outbox.holds} (scope, value, kind, reason, held_by, rows_per_second, freed_at)
            VALUES ('provider', %s, 'pace', 'rate limit reached', 'outbox-mail', {MAX_RATE}, now())
            {ON_HOLD_CONFLICT} DO NOTHING""",
        [provider],
    )
    found = connection.execute(
        f"SELECT id FROM {outbox.holds} WHERE scope = 'provider' AND value = %s AND kind = 'pace'", [provider]
    ).fetchone()
    return int(found[0]) if found else 0


@cache
def _build_release_throttled_sql(outbox: Outbox) -> str:
    capacity, growth = "%(limit)s", f"{RATE_GROWTH}"
    if outbox.route:
        by_route = build_published_per_provider_sql(outbox)
        published = f"coalesce((SELECT o.rows FROM ({by_route}) o WHERE o.route = p.value), 0)"
        capacity = f"least(%(limit)s, least({MAX_PUBLISHED_PER_ROUTE}, ceil(p.pace)) - {published})"
        # Do not raise the rate while published rows are backed up, because no worker can hit the limit then.
        growth = f"{ROUTE_RATE_GROWTH} * (due.places < due.room)::int"
    return f"""
        WITH paced AS (
            SELECT h.id, h.value, {build_release_rate_sql("h")} AS pace,
                greatest(0, least(extract(epoch FROM now() - h.freed_at)::float8, {CATCH_UP_SECONDS})) AS seconds
            FROM {outbox.holds} h
            -- With EXISTS, PostgreSQL might scan the parked rows of every hold.
            WHERE h.kind = 'pace' AND (
                SELECT true FROM {outbox.table} m WHERE m.hold_id = h.id ORDER BY m.priority, m.due_at LIMIT 1)
            FOR UPDATE OF h SKIP LOCKED),
        due AS MATERIALIZED (
            SELECT p.*, greatest(0, least(floor(p.pace * p.seconds), p.room))::int AS places
            FROM (SELECT p.*, {capacity} AS room FROM paced p) p),
        -- Carry unused time over to the next call.
        noted AS (
            UPDATE {outbox.holds} h SET freed_at = now() - make_interval(secs => due.seconds - due.places / due.pace),
                rows_per_second = least(h.rows_per_second * (1 + {growth} * due.seconds), {MAX_RATE})
            FROM due WHERE h.id = due.id AND due.places > 0),
        freed AS (
            UPDATE {outbox.table} m SET hold_id = NULL
            WHERE m.status = '{Status.PENDING}' AND m.id = ANY (ARRAY(
                SELECT p.id FROM due CROSS JOIN LATERAL (
                    SELECT m.id FROM {outbox.table} m WHERE m.hold_id = due.id
                    ORDER BY m.priority, m.due_at LIMIT due.places FOR UPDATE OF m SKIP LOCKED) p)))
        SELECT count(*) FROM due"""


def release_throttled_messages(connection: Connection[Any], outbox: Outbox, *, limit: int) -> int:
    """Release as many throttled messages as the rate limits allow, ordered by priority and then by age.

    At most ``limit`` messages are released per throttle. Running several relays does not increase the rate.

    Returns the number of throttles that had waiting messages. If it is not zero, call this function again soon.
    """
    row = connection.execute(_build_release_throttled_sql(outbox), {"limit": limit}).fetchone()
    return row[0] if row else 0
