"""Rows that wait for a limit: parked under a hold that blocks no claim, and freed as fast as the limit allows."""

from __future__ import annotations

from functools import cache
from typing import Any, Final

from psycopg import Connection

from outbox_mail.outbox.claim_conditions import ONE_HOLD, out_by_route
from outbox_mail.outbox.records import Outbox
from outbox_mail.outbox.status import Status

SURPLUS: Final = 1.1
"""A tenth more rows are freed than the limit lets pass, and one more a second, so that it never waits for mail; what is
too much is parked again."""
GROWTH: Final = 0.05
"""By how much faster rows are freed each second until a worker meets the limit, and says its pace again: one that was
raised or taken away is met by nobody."""
ROUTE_GROWTH: Final = 0.5
"""The same where rows name their provider: all have a limit, and after a slow quarter of an hour it is an old one."""
SHARE: Final = 1000
"""Where rows name their provider, no more of one are out at once: a slow one must not fill the relay's window. Nor more
than it takes in a second, once its limit is known: the others' rows wait behind them. With fewer of a quick one its
backlog would travel in tasks of few ids, and for Celery a task costs as much as sending two messages."""
FASTEST: Final = 100_000
LONGEST_SECONDS: Final = 1.0
"""A relay that comes later makes up for so much of it."""


def pace_of(hold: str) -> str:
    """How many rows a second go out by such a hold."""
    return f"({hold}.rows_per_second * {SURPLUS} + 1)"


def pace_hold(
    connection: Connection[Any],
    outbox: Outbox,
    scope: str,
    value: str,
    rows_per_second: float,
    *,
    guessed: bool = False,
) -> int:
    """The hold under which rows wait for the limit of a provider or recipient domain; it knows the pace afterwards.

    ``guessed``: it keeps the pace that somebody measured, if there is one.
    """
    found = connection.execute(
        f"SELECT id, rows_per_second FROM {outbox.holds} WHERE scope = %s AND value = %s AND kind = 'pace'",
        [scope, value],
    ).fetchone()
    if found is None or (
        (not guessed or found[1] == FASTEST) and abs(found[1] - rows_per_second) > rows_per_second / 10
    ):
        found = connection.execute(
            f"""INSERT INTO {outbox.holds} (scope, value, kind, reason, held_by, rows_per_second, freed_at)
                VALUES (%s, %s, 'pace', 'its limit is reached', 'outbox-mail', %s, now())
                {ONE_HOLD} DO UPDATE SET rows_per_second = excluded.rows_per_second
                RETURNING id, rows_per_second""",
            [scope, value, rows_per_second],
        ).fetchone()
    return int(found[0]) if found else 0


def crowd_hold(connection: Connection[Any], outbox: Outbox, provider: str) -> int:
    """The same hold, for rows of a provider that has its share out. Unless its limit is known, nothing slows them."""
    connection.execute(
        f"""INSERT INTO {outbox.holds} (scope, value, kind, reason, held_by, rows_per_second, freed_at)
            VALUES ('provider', %s, 'pace', 'its limit is reached', 'outbox-mail', {FASTEST}, now())
            {ONE_HOLD} DO NOTHING""",
        [provider],
    )
    found = connection.execute(
        f"SELECT id FROM {outbox.holds} WHERE scope = 'provider' AND value = %s AND kind = 'pace'", [provider]
    ).fetchone()
    return int(found[0]) if found else 0


@cache
def _free_paced_sql(outbox: Outbox) -> str:
    room, growth = "%(limit)s", f"{GROWTH}"
    if outbox.route:
        out = f"coalesce((SELECT o.rows FROM ({out_by_route(outbox)}) o WHERE o.route = p.value), 0)"
        room = f"least(%(limit)s, least({SHARE}, ceil(p.pace)) - {out})"
        # While nobody comes to what is out, nobody can meet the limit either.
        growth = f"{ROUTE_GROWTH} * (due.places < due.room)::int"
    return f"""
        WITH paced AS (
            SELECT h.id, h.value, {pace_of("h")} AS pace,
                greatest(0, least(extract(epoch FROM now() - h.freed_at)::float8, {LONGEST_SECONDS})) AS seconds
            FROM {outbox.holds} h
            -- Not EXISTS, for which PostgreSQL may read all that is parked, whatever it waits for.
            WHERE h.kind = 'pace' AND (
                SELECT true FROM {outbox.table} m WHERE m.hold_id = h.id ORDER BY m.priority, m.due_at LIMIT 1)
            FOR UPDATE OF h SKIP LOCKED),
        due AS MATERIALIZED (
            SELECT p.*, greatest(0, least(floor(p.pace * p.seconds), p.room))::int AS places
            FROM (SELECT p.*, {room} AS room FROM paced p) p),
        -- What is left of a row's time counts for the next one.
        noted AS (
            UPDATE {outbox.holds} h SET freed_at = now() - make_interval(secs => due.seconds - due.places / due.pace),
                rows_per_second = least(h.rows_per_second * (1 + {growth} * due.seconds), {FASTEST})
            FROM due WHERE h.id = due.id AND due.places > 0),
        freed AS (
            UPDATE {outbox.table} m SET hold_id = NULL
            WHERE m.status = '{Status.PENDING}' AND m.id = ANY (ARRAY(
                SELECT p.id FROM due CROSS JOIN LATERAL (
                    SELECT m.id FROM {outbox.table} m WHERE m.hold_id = due.id
                    ORDER BY m.priority, m.due_at LIMIT due.places FOR UPDATE OF m SKIP LOCKED) p)))
        SELECT count(*) FROM due"""


def free_paced(connection: Connection[Any], outbox: Outbox, *, limit: int) -> int:
    """Free as many rows as their limits let pass since the last time, the urgent first, then the oldest.

    Up to ``limit`` rows of each. Returns how many limits have rows that wait: call it again soon while there are some.
    Several relays may call it; together they free what one would.
    """
    row = connection.execute(_free_paced_sql(outbox), {"limit": limit}).fetchone()
    return row[0] if row else 0
