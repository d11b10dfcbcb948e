"""Parks messages that cannot be delivered yet, and releases them later.

A message is parked by setting its ``hold_id`` column, which makes the relay skip it.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from typing import Any, Final
from uuid import UUID

from psycopg import Connection

from outbox_mail.constants import ORDERING_HOLD_ID, Priority
from outbox_mail.outbox.claim_conditions import (
    build_first_unfinished_sql,
    build_hold_is_active_sql,
    build_predecessors_finished_sql,
)
from outbox_mail.outbox.records import Outbox
from outbox_mail.outbox.status import Status

_DIRECT_SUCCESSOR_RATE: Final = 200
"""The rate per second from which successors bypass a destination's throttle, to save the relay two updates each."""


def put_messages_on_hold(connection: Connection[Any], outbox: Outbox, ids: Sequence[UUID], hold_id: int) -> list[UUID]:
    """Put unclaimed messages on hold by setting ``hold_id``, so that the relay skips them. Return the updated ids."""
    rows = connection.execute(
        f"""UPDATE {outbox.table} m SET hold_id = %(hold_id)s, published_at = NULL
            WHERE m.status = '{Status.PENDING}' AND m.hold_id IS NULL AND m.due_at <= now() AND m.id = ANY (ARRAY(
                SELECT l.id FROM {outbox.table} l WHERE l.id = ANY (%(ids)s) FOR UPDATE SKIP LOCKED))
            RETURNING m.id""",
        {"ids": list(ids), "hold_id": hold_id},
    ).fetchall()
    return [id_ for (id_,) in rows]


@cache
def _build_release_held_sql(outbox: Outbox) -> str:
    # Throttle the backlog, or it would delay newer messages for other providers. A message that must wait for its
    # predecessor stays out of the throttle, where it would use up a release.
    limit = (
        f"""CASE WHEN {build_predecessors_finished_sql(outbox)} THEN (SELECT h.id FROM {outbox.holds} h
            WHERE h.scope = 'provider' AND h.value = m.{outbox.route} AND h.kind = 'pace')
            ELSE {ORDERING_HOLD_ID} END"""
        if outbox.route
        else "NULL"
    )
    return f"""
        WITH RECURSIVE holds(id) AS (
            (SELECT m.hold_id FROM {outbox.table} m WHERE m.hold_id > {ORDERING_HOLD_ID} ORDER BY m.hold_id LIMIT 1)
            UNION ALL
            SELECT (SELECT m.hold_id FROM {outbox.table} m WHERE m.hold_id > holds.id ORDER BY m.hold_id LIMIT 1)
            FROM holds WHERE holds.id IS NOT NULL)
        UPDATE {outbox.table} m SET hold_id = {limit}
        WHERE m.status = '{Status.PENDING}' AND m.id = ANY (ARRAY(
            SELECT p.id FROM holds CROSS JOIN LATERAL (
                SELECT m.id FROM {outbox.table} m WHERE m.hold_id = holds.id
                LIMIT %(limit)s FOR UPDATE OF m SKIP LOCKED) p
            WHERE NOT EXISTS (
                SELECT FROM {outbox.holds} h WHERE h.id = holds.id AND {build_hold_is_active_sql("h")})
            LIMIT %(limit)s))"""


def release_held_messages(connection: Connection[Any], outbox: Outbox, *, limit: int) -> int:
    """Resume up to ``limit`` messages that were waiting for a pause or other hold that has now ended.

    Messages that another transaction has locked are skipped. Returns the number of resumed messages.
    """
    return connection.execute(_build_release_held_sql(outbox), {"limit": limit}).rowcount


@cache
def _build_release_unblocked_sql(outbox: Outbox) -> str:
    first = f"""SELECT m.id, m.ordering_key, m.ordering_seq FROM {outbox.table} m
        WHERE m.hold_id = {ORDERING_HOLD_ID} AND m.ordering_key > {{after}}
        ORDER BY m.ordering_key, m.ordering_seq LIMIT 1"""
    # With "=", the planner might scan all parked rows instead of using the primary key.
    still_parked = f"{{}}.hold_id IS NOT DISTINCT FROM {ORDERING_HOLD_ID}"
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
                WHERE {build_predecessors_finished_sql(outbox)}))
            RETURNING 1)
        SELECT (SELECT count(*) FROM freed), count(*), max(w.ordering_key) FROM waiting w"""


def release_unblocked_messages(
    connection: Connection[Any], outbox: Outbox, *, keys: int, after: str | None = None
) -> tuple[int, str | None]:
    """Resume the messages that no longer have to wait for an earlier message with the same ordering key.

    Each call checks one page of ordering keys. ``keys`` is the page size, and ``after`` is the pagination cursor.
    Returns the number of resumed messages and the next cursor, which is None after the last page.
    """
    released, checked, last = connection.execute(
        _build_release_unblocked_sql(outbox), {"keys": keys, "after": after or ""}
    ).fetchall()[0]
    return released, last if checked >= keys else None


# Asynchronous commit is safe: if a crash undoes the update, the relay releases the row.
@cache
def _build_reserve_next_in_order_sql(outbox: Outbox) -> str:
    assignments = "hold_id = NULL, published_at = now()"
    if outbox.route:
        # A throttle already releases as many messages as the destination accepts, so successors must queue behind it.
        assignments = f"""(hold_id, published_at) = (
            SELECT min(h.id), CASE WHEN count(*) = 0 THEN now() END FROM {outbox.holds} h
            WHERE h.scope = 'provider' AND h.value = m.{outbox.route} AND h.kind = 'pace'
                AND h.rows_per_second < {_DIRECT_SUCCESSOR_RATE}
                AND (SELECT true FROM {outbox.table} w WHERE w.hold_id = h.id ORDER BY w.priority, w.due_at LIMIT 1))"""
    return f"""
        UPDATE {outbox.table} m SET {assignments}
        WHERE m.status = '{Status.PENDING}' AND m.due_at <= now()
            AND coalesce(m.hold_id, {ORDERING_HOLD_ID}) = {ORDERING_HOLD_ID}
          AND m.id = ANY (ARRAY(
            SELECT n.id FROM unnest(%(keys)s::text[]) k(key)
            CROSS JOIN LATERAL ({build_first_unfinished_sql(outbox, "k.key")}) f
            CROSS JOIN LATERAL (SELECT n.id FROM {outbox.table} n WHERE n.id = f.id FOR UPDATE OF n SKIP LOCKED) n))
        RETURNING m.ordering_key, m.priority, m.id, m.hold_id, set_config('synchronous_commit', 'off', true)"""


def reserve_next_in_order(
    connection: Connection[Any], outbox: Outbox, keys: Sequence[str]
) -> dict[str, tuple[Priority, UUID]]:
    """Mark the next message of each ordering key as published, so that the caller can deliver it directly.

    Returns a mapping from ordering key to the priority and id of the message. A key is omitted if its next message
    is not ready, is locked by another transaction, or must wait behind its destination's throttle.
    """
    rows = connection.execute(_build_reserve_next_in_order_sql(outbox), {"keys": list(keys)}).fetchall()
    return {key: (Priority(priority), id_) for key, priority, id_, hold_id, _ in rows if hold_id is None}
