"""Finds a page of mail by recipient or template, whether half of all messages match or one of ten million."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, Final

from psycopg import Cursor

from outbox_mail.mail.outbox import MAIL
from outbox_mail.mail.search.indexer import LATE_SECONDS, NEWEST
from outbox_mail.mail.search.terms import WORDS, query
from outbox_mail.operations.filters import Filter
from outbox_mail.operations.messages.pagination import BY_AGE, Order, columns_sql, searched_sql

_LOOKED_THROUGH: Final = 10_000
"""The first rows in the order of the page: what is frequent shows up there."""
_SEARCHED: Final = searched_sql(MAIL)

_COMPLETE: Final = f"""
    SELECT coalesce(bool_and(p.complete_at IS NOT NULL AND p.newest_until >= n.created_at), true) AS complete
    FROM (SELECT created_at FROM {MAIL.table} ORDER BY created_at DESC, id DESC LIMIT 1 OFFSET %s) n
        LEFT JOIN email_search_progress p ON true"""


def find_page(
    cursor: Cursor[dict[str, Any]], wanted: Filter, order: Order, place: Mapping[str, Any], limit: int
) -> tuple[Sequence[dict[str, Any]], bool]:
    """The first ``limit`` rows beyond ``place``, and whether no other can be missing among them."""
    conditions, parameters = replace(wanted, recipient=None).conditions()
    parameters |= {**place, "limit": limit, "words": query(wanted.recipients, wanted.kind)}
    served = [*wanted.indexed(order.column), *order.beyond(place)]
    first = [" AND ".join([branch, *served]) for branch in order.branches]
    rows = cursor.execute(_frequent_sql(wanted, order, first, conditions), parameters).fetchall()
    if len(rows) == limit or not cursor.execute(_unread_sql(order, first), parameters).fetchall():
        return rows, True
    rows = cursor.execute(_rare_sql(wanted, order, place, conditions), parameters).fetchall()
    answer = cursor.execute(_COMPLETE, [NEWEST]).fetchone()
    return rows, answer is None or answer["complete"]


def _frequent_sql(wanted: Filter, order: Order, first: Sequence[str], conditions: Sequence[str]) -> str:
    """Reads ``_LOOKED_THROUGH`` rows of each branch in order, and keeps those that match."""
    match = ""
    if wanted.recipients:
        words = f"coalesce((SELECT s.words FROM email_search s WHERE s.message_id = m.id), {WORDS})"
        match = f" AND {words} @@ %(words)s::tsquery"
    parts = (
        f"""(SELECT {columns_sql(MAIL, order)} FROM (
                SELECT {_SEARCHED} FROM {MAIL.table} m WHERE {branch} ORDER BY {order.by} LIMIT {_LOOKED_THROUGH}) m
            WHERE {" AND ".join(conditions) or "true"}{match} ORDER BY {order.by} LIMIT %(limit)s)"""
        for branch in first
    )
    known = ""
    if len(first) > 1:
        # Behind the place where the reading of one branch ended, its rows would be missing among the others'.
        before = ">" if order.descending else "<"
        known = f"""WHERE NOT EXISTS (
            SELECT FROM ({_unread_sql(order, first)}) u WHERE (u.at, u.id) {before} (m.{order.column}, m.id))"""
    return f"SELECT * FROM ({' UNION ALL '.join(parts)}) m {known} ORDER BY {order.by} LIMIT %(limit)s"


def _unread_sql(order: Order, first: Sequence[str]) -> str:
    """SELECTs of each branch the first row that ``_frequent_sql`` does not read, if there is one."""
    return " UNION ALL ".join(
        f"""(SELECT m.{order.column} AS at, m.id FROM {MAIL.table} m WHERE {branch}
            ORDER BY {order.by} LIMIT 1 OFFSET {_LOOKED_THROUGH})"""
        for branch in first
    )


def _rare_sql(wanted: Filter, order: Order, place: Mapping[str, Any], conditions: Sequence[str]) -> str:
    """Reads what ``email_search`` has, and the newest mails that it lacks."""
    columns, where = columns_sql(MAIL, order), " AND ".join([*conditions, *order.beyond(place)]) or "true"
    # OFFSET 0: else the planner may read the whole index of this order, and look for each of its rows here.
    row = f"LATERAL (SELECT {_SEARCHED} FROM {MAIL.table} r WHERE r.id = s.id OFFSET 0) m"
    parts = []
    if order.column in ("created_at", "sent_at"):
        # In the order of the page: no other rows of the table are read.
        known = " AND ".join([f"m.{order.column} IS NOT NULL", *wanted.times(order.column), *order.beyond(place)])
        parts.append(f"""
            SELECT {columns} FROM (SELECT * FROM found m WHERE {known} ORDER BY {order.by}) s, {row}
            WHERE {where} ORDER BY s.{order.column} DESC, s.id DESC LIMIT %(limit)s""")
    if order != BY_AGE:
        # All that may match must be read to sort them: as an array of ids, in the order of the table.
        parts.append(f"""
            SELECT {columns} FROM (
                SELECT m.id FROM {MAIL.table} m
                WHERE m.id = ANY (ARRAY(SELECT f.id FROM found f WHERE f.sent_at IS NULL)) AND {where}
                ORDER BY {order.by} LIMIT %(limit)s) s, {row}""")
    # Not as a join: for that, the planner may read all of email_search.
    newest = f"""
        SELECT n.id FROM (
            SELECT id FROM {MAIL.table}
            WHERE created_at >= coalesce((SELECT newest_until FROM email_search_progress), '-infinity')
                - make_interval(secs => {LATE_SECONDS})
            ORDER BY created_at DESC, id DESC LIMIT {NEWEST}) n
        WHERE (SELECT true FROM email_search s WHERE s.message_id = n.id) IS NULL"""
    parts.append(f"""
        SELECT {columns} FROM {MAIL.table} m
        WHERE m.id = ANY (ARRAY({newest})) AND {WORDS} @@ %(words)s::tsquery AND {where} OFFSET 0""")
    return f"""
        WITH found AS (
            SELECT message_id AS id, created_at, sent_at FROM email_search WHERE words @@ %(words)s::tsquery)
        SELECT * FROM ({" UNION ALL ".join(f"({part})" for part in parts)}) m
        ORDER BY {order.by} LIMIT %(limit)s"""


def to_look_through(table: str) -> tuple[str, str]:
    """Subqueries with all rows of ``table`` that may be for ``%(words)s``: those that have them, and those not indexed.

    ``table`` is that of messages or the archive.
    """
    found = "SELECT s.message_id FROM email_search s WHERE s.words @@ %(words)s::tsquery"
    missing = f"SELECT n.id FROM {table} n WHERE NOT EXISTS (SELECT FROM email_search s WHERE s.message_id = n.id)"
    return (
        f"(SELECT {_SEARCHED} FROM {table} WHERE id = ANY (ARRAY({found})))",
        f"(SELECT {_SEARCHED} FROM {table} WHERE id = ANY (ARRAY({missing})))",
    )
