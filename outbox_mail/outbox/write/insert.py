"""The INSERTs behind every producer's call, the same through every driver.

One row travels as texts. Many travel as one JSON parameter, so that neither the driver's adaptation of arrays and JSON
nor the number of rows matters. Ids are made by the caller. Each statement also rings the relay's doorbell, but only
while the relay sleeps: NOTIFY takes a lock that every commit in the database shares.
"""

from __future__ import annotations

from collections.abc import Container, Iterable
from functools import lru_cache
from typing import Final

from outbox_mail.constants import DOORBELL_CHANNEL, TURN_SEQUENCE
from outbox_mail.outbox.db.locks import AdvisoryLock
from outbox_mail.outbox.write.idempotency import identity_sql
from outbox_mail.outbox.write.table_spec import Row, WrittenTable
from outbox_mail.outbox.write.text_encoding import json_text

RING: Final = f"(SELECT count(pg_notify('{DOORBELL_CHANNEL}', '')) FROM outbox_relay_state WHERE asleep AND {{due}})"

RING_SQL: Final = f"SELECT {RING.format(due='true')}"
"""Rings for rows that are there already."""


@lru_cache(maxsize=64)
def insert_sql(table: WrittenTable, *, keyed: bool, ordered: bool) -> str:
    """The INSERT of many rows, whose parameter ``rows`` is what ``rows_json`` gives.

    ``keyed``: some row has an idempotency key. The statement then returns for each row ``n`` and the id of the message
    that stands for it, NULL when that one was committed by somebody else while this statement ran; and the identity of
    a message that was there before. If one of those is not just what is asked for, nothing is written and the new rows'
    ids are NULL, too: whether they are the same request is for the caller to say. ``ordered``: some row has an ordering
    key. Its advisory lock is taken until the transaction ends, in the keys' order, and only then
    the sequence is drawn, so that numbers follow commits.
    """
    declared = ", ".join(f'"{name}" {kind}' for name, kind in table.types.items())
    names = ", ".join(f'"{name}"' for name in table.types)
    values = ", ".join(
        f"coalesce(r.\"{name}\", '{table.defaults[name]}')" if name in table.defaults else f'r."{name}"'
        for name in table.types
    )
    # hashtextextended, an advisory lock and nextval in this order: the join with ``turns`` is what makes them so.
    turns = (
        f"""turns AS MATERIALIZED (SELECT count(*) AS keys FROM (
            SELECT pg_advisory_xact_lock(hashtextextended(k.ordering_key, {AdvisoryLock.ORDERING})) FROM (
                SELECT DISTINCT ordering_key COLLATE "C" AS ordering_key FROM asked
                WHERE ordering_key IS NOT NULL ORDER BY 1) k
            OFFSET 0) locked),"""
        if ordered
        else ""
    )
    seq = f"CASE WHEN r.ordering_key IS NOT NULL THEN nextval('{TURN_SEQUENCE}') END" if ordered else "NULL"
    source = "(SELECT asked.* FROM turns CROSS JOIN asked ORDER BY asked.n) r" if ordered else "asked r"
    identity = table.identity.columns if keyed and table.identity else ()
    # An absent column is the table's default there.
    asked = {
        column: f"coalesce(a.\"{column}\", '{table.defaults[column]}')" if column in table.defaults else f'a."{column}"'
        for column in identity
    }
    unless = (
        f"""WHERE NOT EXISTS (SELECT FROM asked a JOIN {table.name} e
            ON e.idempotency_key = a.idempotency_key AND e.idempotency_key IS NOT NULL
            WHERE {" OR ".join(f'e."{column}" <> {value}' for column, value in asked.items())})"""
        if identity
        else ""
    )
    conflict = (
        "ON CONFLICT (idempotency_key) WHERE idempotency_key IS NOT NULL DO NOTHING RETURNING id, idempotency_key"
        if keyed
        else "RETURNING id"
    )
    ring = RING.format(due="EXISTS (SELECT FROM asked WHERE send_at IS NULL OR send_at <= now())")
    result = (
        f"""SELECT asked.n, coalesce(by_id.id, by_key.id, earlier.id)::text, {ring},
            CASE WHEN earlier.id IS NOT NULL THEN {identity_sql(table, "earlier")} END
        FROM asked
        LEFT JOIN made by_id ON by_id.id = asked.id
        LEFT JOIN made by_key ON by_key.idempotency_key = asked.idempotency_key
        LEFT JOIN {table.name} earlier
            ON earlier.idempotency_key = asked.idempotency_key AND earlier.idempotency_key IS NOT NULL"""
        if keyed
        else f"SELECT {ring}"
    )
    return f"""
        WITH asked AS MATERIALIZED (
            SELECT * FROM json_to_recordset(CAST(%(rows)s AS json)) AS x(n int, {declared})),
        {turns}
        made AS (
            INSERT INTO {table.name} ({names}, due_at, ordering_seq)
            SELECT {values}, greatest(r.send_at, now()), {seq} FROM {source}
            {unless} {conflict})
        {result}"""


def rows_json(json_columns: Container[str], rows: Iterable[Row]) -> str:
    """The rows as one JSON array. Each element has the columns' names, and ``n``, its place."""
    parts = []
    for n, row in enumerate(rows):
        ready = "".join([f',"{name}":{text}' for name, text in row.items() if name in json_columns])
        texts = json_text({name: text for name, text in row.items() if name not in json_columns})
        parts.append(f'{{"n":{n}{ready},{texts[1:]}')
    return f"[{','.join(parts)}]"


@lru_cache(maxsize=256)
def one_sql(table: WrittenTable, columns: tuple[str, ...]) -> str:
    """The INSERT of one row with these columns, each a parameter of its name.

    A condition that always holds rings the doorbell: so there are no rows to fetch, and the plan is as small as that of
    an INSERT written by hand.
    """
    names = ", ".join(f'"{name}"' for name in columns)
    values = ", ".join(f"CAST(%({name})s AS {table.types[name]})" for name in columns)
    return f"INSERT INTO {table.name} ({names}) SELECT {values} WHERE {RING.format(due='true')} >= 0"


def earlier_sql(table: WrittenTable) -> str:
    """Key, id and identity of the messages that hold the idempotency keys in the JSON array ``keys``."""
    return f"""
        SELECT idempotency_key, id::text, {identity_sql(table, table.name)} FROM {table.name}
        WHERE idempotency_key IN (SELECT * FROM json_array_elements_text(CAST(%(keys)s AS json)))"""
