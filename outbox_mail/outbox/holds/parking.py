"""Rows that are set aside under a hold: parking them, and giving them back when it is over or their turn has come."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from typing import Any
from uuid import UUID

from psycopg import Connection

from outbox_mail.constants import TURN_HOLD, Priority
from outbox_mail.outbox.claim_conditions import first_of_key, in_force, is_head
from outbox_mail.outbox.records import Outbox
from outbox_mail.outbox.status import Status


def park(connection: Connection[Any], outbox: Outbox, ids: Sequence[UUID], hold_id: int) -> list[UUID]:
    """Park messages that nobody has claimed under a hold; returns which were."""
    rows = connection.execute(
        f"""UPDATE {outbox.table} m SET hold_id = %(hold_id)s, published_at = NULL
            WHERE m.status = '{Status.PENDING}' AND m.hold_id IS NULL AND m.due_at <= now() AND m.id = ANY (ARRAY(
                SELECT l.id FROM {outbox.table} l WHERE l.id = ANY (%(ids)s) FOR UPDATE SKIP LOCKED))
            RETURNING m.id""",
        {"ids": list(ids), "hold_id": hold_id},
    ).fetchall()
    return [id_ for (id_,) in rows]


@cache
def _free_held_sql(outbox: Outbox) -> str:
    # All at once, a backlog would be ahead of what has come for others since.
    limit = (
        f"""(SELECT h.id FROM {outbox.holds} h
            WHERE h.scope = 'provider' AND h.value = m.{outbox.route} AND h.kind = 'pace')"""
        if outbox.route
        else "NULL"
    )
    return f"""
        WITH RECURSIVE holds(id) AS (
            (SELECT m.hold_id FROM {outbox.table} m WHERE m.hold_id > {TURN_HOLD} ORDER BY m.hold_id LIMIT 1)
            UNION ALL
            SELECT (SELECT m.hold_id FROM {outbox.table} m WHERE m.hold_id > holds.id ORDER BY m.hold_id LIMIT 1)
            FROM holds WHERE holds.id IS NOT NULL)
        UPDATE {outbox.table} m SET hold_id = {limit}
        WHERE m.status = '{Status.PENDING}' AND m.id = ANY (ARRAY(
            SELECT p.id FROM holds CROSS JOIN LATERAL (
                SELECT m.id FROM {outbox.table} m WHERE m.hold_id = holds.id
                LIMIT %(limit)s FOR UPDATE OF m SKIP LOCKED) p
            WHERE NOT EXISTS (
                SELECT FROM {outbox.holds} h WHERE h.id = holds.id AND {in_force("h")})
            LIMIT %(limit)s))"""


def free_held(connection: Connection[Any], outbox: Outbox, *, limit: int) -> int:
    """Free up to ``limit`` rows whose hold is gone or over; returns how many.

    Costs one look into the index for each hold that has rows, however many. Rows locked by somebody are left for the
    next call; rows that another hold covers are parked again when the relay meets them. Where rows name their provider,
    and its limit is known, they wait for that.
    """
    return connection.execute(_free_held_sql(outbox), {"limit": limit}).rowcount


@cache
def _free_turns_sql(outbox: Outbox) -> str:
    first = f"""SELECT m.id, m.ordering_key, m.ordering_seq FROM {outbox.table} m
        WHERE m.hold_id = {TURN_HOLD} AND m.ordering_key > {{after}} ORDER BY m.ordering_key, m.ordering_seq LIMIT 1"""
    # Not "=", or the planner might read all that is parked instead of one row by its id.
    still_parked = f"{{}}.hold_id IS NOT DISTINCT FROM {TURN_HOLD}"
    return f"""
        WITH RECURSIVE waiting(id, ordering_key, ordering_seq, number) AS (
            SELECT f.*, 1 FROM ({first.format(after="%(after)s")}) f
            UNION ALL
            SELECT f.*, w.number + 1 FROM waiting w CROSS JOIN LATERAL ({first.format(after="w.ordering_key")}) f
            WHERE w.number < %(keys)s),
        freed AS (
            UPDATE {outbox.table} m SET hold_id = NULL
            WHERE {still_parked.format("m")} AND m.status = '{Status.PENDING}' AND m.id = ANY (ARRAY(
                SELECT c.id FROM waiting m CROSS JOIN LATERAL (
                    SELECT c.id FROM {outbox.table} c WHERE c.id = m.id AND {still_parked.format("c")}
                    FOR UPDATE OF c SKIP LOCKED) c
                WHERE {is_head(outbox)}))
            RETURNING 1)
        SELECT (SELECT count(*) FROM freed), count(*), max(w.ordering_key) FROM waiting w"""


def free_turns(
    connection: Connection[Any], outbox: Outbox, *, keys: int, after: str | None = None
) -> tuple[int, str | None]:
    """Free the first parked row of each ordering key whose earlier ones are all finished.

    Looks at up to ``keys`` keys that have parked rows, one entry of an index each, in the order of the keys, going on
    behind ``after``. A call costs by the number of such keys, not by how many rows wait in them.

    Returns how many rows were freed, and behind which key to go on; None: this was the end, begin anew.
    """
    freed, looked_at, last = connection.execute(
        _free_turns_sql(outbox), {"keys": keys, "after": after or ""}
    ).fetchall()[0]
    return freed, last if looked_at >= keys else None


# Nobody waits for the disk: a row that a crash parks again is freed by the relay.
@cache
def _next_in_turn_sql(outbox: Outbox) -> str:
    return f"""
        UPDATE {outbox.table} m SET hold_id = NULL, published_at = now()
        WHERE m.status = '{Status.PENDING}' AND m.due_at <= now() AND coalesce(m.hold_id, {TURN_HOLD}) = {TURN_HOLD}
          AND m.id = ANY (ARRAY(
            SELECT n.id FROM unnest(%(keys)s::text[]) k(key) CROSS JOIN LATERAL ({first_of_key(outbox, "k.key")}) f
            CROSS JOIN LATERAL (SELECT n.id FROM {outbox.table} n WHERE n.id = f.id FOR UPDATE OF n SKIP LOCKED) n))
        RETURNING m.ordering_key, m.priority, m.id, set_config('synchronous_commit', 'off', true)"""


def next_in_turn(connection: Connection[Any], outbox: Outbox, keys: Sequence[str]) -> dict[str, tuple[Priority, UUID]]:
    """The first unfinished message of each ordering key, for the caller to deliver.

    A key is missing when there is none, or it can't go just now. Rows locked by somebody are left to the relay.
    """
    rows = connection.execute(_next_in_turn_sql(outbox), {"keys": list(keys)}).fetchall()
    return {key: (Priority(priority), id_) for key, priority, id_, _ in rows}
