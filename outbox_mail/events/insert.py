"""Writes events with the next numbers of their entities.

An entity has a row with its last number. Whoever emits holds that row's lock until the transaction ends: so the numbers
follow the commits, and a rollback gives them back. In autocommit each statement is a transaction of its own, so there
one statement must both raise the number and write the event.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Generator, Sequence
from functools import lru_cache
from typing import Final
from uuid import UUID

from outbox_mail.outbox.write.bulk_copy import copy_data, copy_sql
from outbox_mail.outbox.write.drivers import Copy, Rows, Statement
from outbox_mail.outbox.write.idempotency import require_distinct_keys, require_same
from outbox_mail.outbox.write.insert import RING, RING_SQL, earlier_sql, rows_json
from outbox_mail.outbox.write.statements import Statements
from outbox_mail.outbox.write.table_spec import Identity, Row, WrittenTable
from outbox_mail.outbox.write.text_encoding import json_text

_EVENTS: Final = WrittenTable(
    "outbox_events",
    {
        "id": "uuid",
        "type": "text",
        "version": "smallint",
        "entity_type": "text",
        "entity_id": "text",
        "data": "json",
        "priority": "smallint",
        "occurred_at": "timestamptz",
        "idempotency_key": "text",
        "trace_context": "jsonb",
    },
    defaults={},
    steering={},
    identity=Identity(
        ("type", "entity_type", "entity_id"),
        difference=lambda earlier, asked: (
            None if earlier == asked else "type" if earlier[1:] == asked[1:] else "entity"
        ),
        words=lambda event: f"{event[0]} of {event[1]} {event[2]}",
        listed="events",
    ),
)
_RING: Final = RING.format(due="true")
_ENTITIES: Final = """
    SELECT entity_type, entity_id, events FROM json_to_recordset(CAST(%(entities)s AS json))
        AS x(n int, entity_type text, entity_id text, events bigint) ORDER BY n"""
"""In one order for all, so that two calls don't wait for each other."""

_LOCK_SQL: Final = f"""
    INSERT INTO outbox_event_entities AS e (entity_type, entity_id, last_seq)
    SELECT entity_type, entity_id, 0 FROM ({_ENTITIES}) asked
    ON CONFLICT (entity_type, entity_id) DO UPDATE SET last_seq = e.last_seq WHERE false"""
"""Locks the entities and changes none of them."""

_RAISE_SQL: Final = f"""
    INSERT INTO outbox_event_entities AS e (entity_type, entity_id, last_seq) {_ENTITIES}
    ON CONFLICT (entity_type, entity_id) DO UPDATE SET last_seq = e.last_seq + excluded.last_seq
    RETURNING entity_type, entity_id, last_seq"""

_MANY_SQL: Final = f"""
    WITH entities AS ({_RAISE_SQL}),
    raised AS MATERIALIZED (
        SELECT array_agg(last_seq ORDER BY entity_type COLLATE "C", entity_id COLLATE "C") AS seqs FROM entities)
    INSERT INTO outbox_events ({", ".join(_EVENTS.types)}, seq)
    SELECT {", ".join(f"r.{name}" for name in _EVENTS.types)}, raised.seqs[r.entity] - r.later
    FROM raised, json_to_recordset(CAST(%(rows)s AS json))
        AS r(n int, entity int, later int, {", ".join(f"{name} {kind}" for name, kind in _EVENTS.types.items())})
    WHERE {_RING} >= 0 ORDER BY r.n"""
"""Each row says which of the entities is its own, and how many of that one's events come after it.

An array, since the planner expects a hundred rows and would join twenty thousand by comparing each with each.
"""


@lru_cache(maxsize=64)
def _one_sql(columns: tuple[str, ...]) -> str:
    """The INSERT of one event with these columns, each a parameter of its name, in one small plan.

    With an idempotency key it returns a row, or none if another event has the key.
    """
    values = ", ".join(f"CAST(%({name})s AS {_EVENTS.types[name]})" for name in columns)
    keyed = "idempotency_key" in columns
    unless = "WHERE NOT EXISTS (SELECT FROM outbox_events WHERE idempotency_key = CAST(%(idempotency_key)s AS text))"
    return f"""
        WITH entity AS (
            INSERT INTO outbox_event_entities AS e (entity_type, entity_id, last_seq)
            SELECT CAST(%(entity_type)s AS text), CAST(%(entity_id)s AS text), 1 {unless if keyed else ""}
            ON CONFLICT (entity_type, entity_id) DO UPDATE SET last_seq = e.last_seq + 1
            RETURNING last_seq)
        INSERT INTO outbox_events ({", ".join(columns)}, seq)
        SELECT {values}, last_seq FROM entity WHERE {_RING} >= 0 {"RETURNING 1" if keyed else ""}"""


def write_events(rows: Sequence[Row], *, copies: bool = False) -> Statements:
    """The statements that write the rows. They return for each the id of the event that stands for it.

    That is its own, unless an earlier event has its idempotency key: then nothing is written for it, and its entity's
    number does not rise. ``copies``: by COPY, which takes half the time and a transaction.
    """
    keys = sorted({row["idempotency_key"] for row in rows if "idempotency_key" in row})
    if keys:
        require_distinct_keys(_EVENTS, rows)
        # Only a statement that begins later sees what others commit while these locks are waited for. The keys need no
        # locks, which would fill the server's memory: an event that is emitted again is one of the same entity.
        yield Statement(_LOCK_SQL, {"entities": _entities_json(_later(rows)[0])}, answers=False)
    if len(rows) == 1:
        written = yield Statement(_one_sql(tuple(rows[0])), rows[0], answers=bool(keys))
        if written or not keys:
            return [UUID(rows[0]["id"])]
    found = (yield Statement(earlier_sql(_EVENTS), {"keys": json_text(keys)})) if keys else ()
    by_key = {key: (id_, earlier) for key, id_, earlier in found}
    for place, row in enumerate(rows):
        if (key := row.get("idempotency_key")) in by_key:
            require_same(_EVENTS, rows, place, UUID(by_key[key][0]), by_key[key][1])
    ids: dict[str, str] = {key: id_ for key, (id_, _) in by_key.items()}
    fresh = [row for row in rows if ids.setdefault(row.get("idempotency_key", row["id"]), row["id"]) == row["id"]]
    if fresh:
        yield from _copied(fresh) if copies else _inserted(fresh)
    return [UUID(ids[row.get("idempotency_key", row["id"])]) for row in rows]


def _inserted(rows: Sequence[Row]) -> Generator[Statement, Rows]:
    counted, later = _later(rows)
    places = {entity: str(place) for place, entity in enumerate(counted, 1)}
    placed = [row | {"entity": places[_entity(row)], "later": str(n)} for row, n in zip(rows, later, strict=True)]
    parameters = {"entities": _entities_json(counted), "rows": rows_json(_EVENTS.json, placed)}
    yield Statement(_MANY_SQL, parameters, answers=False)


def _copied(rows: Sequence[Row]) -> Generator[Statement | Copy, Rows]:
    counted, later = _later(rows)
    raised = yield Statement(_RAISE_SQL, {"entities": _entities_json(counted)})
    last = {(type_, id_): last_seq for type_, id_, last_seq in raised}
    numbered = [row | {"seq": str(last[_entity(row)] - n)} for row, n in zip(rows, later, strict=True)]
    columns = tuple(sorted(set().union(*numbered)))
    yield Copy(copy_sql(_EVENTS, columns), copy_data(_EVENTS, numbered, columns))
    yield Statement(RING_SQL, {})


def _entity(row: Row) -> tuple[str, str]:
    return row["entity_type"], row["entity_id"]


def _later(rows: Sequence[Row]) -> tuple[dict[tuple[str, str], int], list[int]]:
    """How many events each entity has, in PostgreSQL's order of bytes; and how many of its own follow each row."""
    counted: Counter[tuple[str, str]] = Counter()
    later = []
    for row in reversed(rows):
        later.append(counted[_entity(row)])
        counted[_entity(row)] += 1
    return dict(sorted(counted.items())), later[::-1]


def _entities_json(counted: dict[tuple[str, str], int]) -> str:
    return json_text(
        [
            {"n": n, "entity_type": type_, "entity_id": id_, "events": events}
            for n, ((type_, id_), events) in enumerate(counted.items())
        ]
    )
