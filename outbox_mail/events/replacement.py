"""Replaces the undelivered events that ``emit(replaces=...)`` names.

A replacement takes the place in line (``ordering_seq``) of the first unfinished delivery that it replaces, so whatever
waited for that delivery waits for the replacement. Its ``is_replacing`` flag stays set while a delivery that it may yet
replace is in flight or locked, and the relay tries again until no flag remains.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Any, Final
from uuid import UUID

from psycopg import Connection
from psycopg.rows import class_row

from outbox_mail.constants import OPERATOR_ACTION_CODES, REPLACED_CODE
from outbox_mail.events.outbox import EVENTS, REPLAY_TAG
from outbox_mail.events.recent_columns import RECENT_COLUMN_DEFAULTS_SQL
from outbox_mail.outbox.claim_conditions import build_is_unfinished_sql
from outbox_mail.outbox.db.timeouts import INDEX_SCAN_SETTINGS, set_transaction_parameters
from outbox_mail.outbox.records import format_uuid_array
from outbox_mail.outbox.status import CANCEL, Status
from outbox_mail.outbox.transition_sql import build_set_clause

_BATCH_SIZE: Final = 1000

# The ORDER BY selects the partial index, whatever the statistics say.
HAS_REPLACEMENTS_SQL: Final = f"""(
    SELECT (SELECT true FROM {EVENTS.table} d WHERE is_replacing ORDER BY d.id LIMIT 1)
    FROM {RECENT_COLUMN_DEFAULTS_SQL} defaults) IS TRUE"""
"""The condition that some delivery has yet to replace all that it can."""

_FLAG: Final = f"UPDATE {EVENTS.table} SET is_replacing = true WHERE id = ANY (%s::uuid[])"
_FIND_FLAGGED: Final = f"SELECT id FROM {EVENTS.table} WHERE is_replacing ORDER BY id LIMIT {_BATCH_SIZE}"

_REPLACED_TYPES: Final = f"""ARRAY(
    SELECT DISTINCT unnest((SELECT e.replaced_types FROM outbox_events e WHERE e.id = f.event_id))
    FROM {EVENTS.table} f WHERE f.is_replacing)"""

# The unfinished deliveries and dead letters of the replacements' entities, each through its own partial index. Other
# types are left out, because an entity may have a long backlog of them.
_FIND_RELATED: Final = f"""
    SELECT d.id FROM (SELECT DISTINCT ordering_key FROM {EVENTS.table} WHERE id = ANY (%s::uuid[])) k
    CROSS JOIN LATERAL (
        SELECT m.id, m.type FROM {EVENTS.table} m
        WHERE m.ordering_key = k.ordering_key AND m.ordering_key IS NOT NULL AND {build_is_unfinished_sql(EVENTS, "m")}
        UNION ALL SELECT m.id, m.type FROM {EVENTS.table} m
        WHERE m.ordering_key = k.ordering_key AND m.status = '{Status.FAILED}' AND m.error_code <> '{REPLACED_CODE}'
            AND NOT m.blocks
        OFFSET 0) d
    WHERE d.type = ANY ({_REPLACED_TYPES})"""

# A producer that uses SQL may store a nested array, which unnest() flattens. Only a requeue sets expires_at.
_READ: Final = f"""
    SELECT m.id, m.event_id, m.destination, m.entity_type, m.entity_id, m.type, m.ordering_seq AS place,
        m.priority, m.status, m.error_code, m.at_most_once, {build_is_unfinished_sql(EVENTS, "m")} AS is_unfinished,
        m.is_replacing IS TRUE AS is_replacing, ARRAY(SELECT unnest(e.replaced_types)) AS replaced_types,
        m.expires_at IS NOT NULL OR '{REPLAY_TAG}' = ANY (m.tags) OR m.error_code IS NOT DISTINCT FROM 'cancelled'
            AS has_rejoined_line
    FROM {EVENTS.table} m LEFT JOIN LATERAL (
        SELECT e.seq, e.replaced_types FROM outbox_events e WHERE e.id = m.event_id LIMIT 1) e ON true
    WHERE m.id = ANY (%s::uuid[]) ORDER BY e.seq"""

# A lock on a delivery in flight would only delay its worker. `|| ''` keeps the planner on the primary key.
_LOCK: Final = f"""
    SELECT id FROM {EVENTS.table} WHERE id = ANY (%s::uuid[]) AND status || '' <> '{Status.SENDING}'
    FOR NO KEY UPDATE SKIP LOCKED"""

_LAST_SENT_PLACE: Final = f"""
    SELECT coalesce(max(ordering_seq), 0) FROM {EVENTS.table}
    WHERE entity_type = %s AND entity_id = %s AND destination || '' = %s
        AND status || '' IN ('{Status.SENDING}', '{Status.SENT}')"""

# The replacement also inherits the due time. Otherwise an entity that changes often would never reach the front of a
# backlog, would escape the retry backoff, and could overtake a call that timed out but is still running.
_DUE_AT: Final = f"CASE WHEN p.status = '{Status.PENDING}' THEN p.due_at ELSE greatest(p.due_at, m.due_at) END"
_MOVE: Final = f"""
    UPDATE {EVENTS.table} m SET ordering_seq = p.ordering_seq, due_at = {_DUE_AT},
        hold_id = CASE WHEN p.due_at <= now() THEN m.hold_id END
    FROM unnest(%(ids)s::uuid[], %(predecessors)s::uuid[]) AS n (id, predecessor)
    CROSS JOIN LATERAL (
        SELECT p.status, p.ordering_seq, p.due_at FROM {EVENTS.table} p WHERE p.id = n.predecessor LIMIT 1) p
    WHERE m.id = n.id AND m.id = ANY (%(ids)s::uuid[])"""

# A PENDING delivery is cancelled, and a dead letter only gets another code. The caller holds their locks.
_MARK_REPLACED: Final = f"""
    UPDATE {EVENTS.table} m SET {build_set_clause(CANCEL, at="coalesce(m.failed_at, now())")}, blocks = false,
        error_code = '{REPLACED_CODE}', error_message = 'replaced by event ' || n.event_id, is_replacing = false
    FROM unnest(%(ids)s::uuid[], %(events)s::uuid[]) AS n (id, event_id)
    WHERE m.id = n.id AND m.id = ANY (%(ids)s::uuid[])"""

_UPDATE_REPLACEMENTS: Final = f"""
    UPDATE {EVENTS.table} m SET priority = n.priority, is_replacing = n.is_replacing
    FROM unnest(%(ids)s::uuid[], %(priorities)s::smallint[], %(flags)s::boolean[]) AS n (id, priority, is_replacing)
    WHERE m.id = n.id AND m.id = ANY (%(ids)s::uuid[])"""


@dataclass(slots=True)
class _Delivery:
    id: UUID
    event_id: UUID
    destination: str
    entity_type: str
    entity_id: str
    type: str
    place: int
    priority: int
    status: str
    error_code: str | None
    at_most_once: bool
    is_unfinished: bool
    is_replacing: bool
    replaced_types: list[str]
    has_rejoined_line: bool
    """Whether the delivery was out of the line for a time, so that later events may have been sent before it."""
    predecessor: UUID | None = None
    """The delivery whose stored place and due time this one takes."""

    @property
    def is_replaceable(self) -> bool:
        """Whether the delivery is undelivered, and an operator has neither decided about it nor needs to."""
        if self.status != Status.FAILED:
            return self.status != Status.SENT
        if self.error_code == "outcome_unknown":
            return not self.at_most_once
        return self.is_unfinished or self.error_code not in {"cancelled", "discarded", REPLACED_CODE}

    @property
    def is_abandoned(self) -> bool:
        """Whether the delivery will not be sent, and so must not replace others."""
        return self.status == Status.FAILED and self.error_code in {*OPERATOR_ACTION_CODES, REPLACED_CODE}


@dataclass(slots=True)
class _Changes:
    replaced: dict[UUID, UUID] = field(default_factory=dict)
    """The id of the replacing event for each replaced delivery."""
    replacements: list[_Delivery] = field(default_factory=list)
    """The replacements that have replaced something or have finished replacing."""


def flag_replacements(connection: Connection[Any], ids: Sequence[UUID]) -> None:
    """Mark new deliveries as having to replace earlier ones."""
    if ids:
        connection.execute(_FLAG, [format_uuid_array(ids)])


def replace_deliveries(connection: Connection[Any], new_ids: Sequence[UUID] = ()) -> None:
    """Replace what the new deliveries ``new_ids`` supersede, and continue one batch of unfinished replacements.

    The caller must hold the routing lock. Locked deliveries are left for a later call.
    """
    set_transaction_parameters(connection, INDEX_SCAN_SETTINGS)
    flag_replacements(connection, new_ids)
    flagged = [*new_ids, *_select_ids(connection, _FIND_FLAGGED)]
    ids = {*flagged, *_select_ids(connection, _FIND_RELATED, flagged)}
    # Plan without locks first, because most repeated calls find the same delivery still in flight.
    involved: list[UUID] = []
    for line in _read_lines(connection, ids):
        changes = _Changes()
        _plan_line(line, changes, locked=ids, last_sent_place=0)
        involved += [*changes.replaced, *(each.id for each in changes.replacements)]
    if not involved:
        return
    locked = set(_select_ids(connection, _LOCK, involved))
    changes = _Changes()
    for line in _read_lines(connection, ids):
        _plan_line(line, changes, locked=locked, last_sent_place=_find_last_sent_place(connection, line))
    _store_changes(connection, changes)


def _select_ids(connection: Connection[Any], sql: str, *arrays: Sequence[UUID]) -> list[UUID]:
    return [id_ for (id_,) in connection.execute(sql, [format_uuid_array(ids) for ids in arrays])]


def _read_lines(connection: Connection[Any], ids: Collection[UUID]) -> list[list[_Delivery]]:
    """Return the deliveries of each entity and destination, oldest event first."""
    lines = defaultdict(list)
    with connection.cursor(row_factory=class_row(_Delivery)) as cursor:
        for delivery in cursor.execute(_READ, [format_uuid_array(ids)]):
            lines[delivery.destination, delivery.entity_type, delivery.entity_id].append(delivery)
    return list(lines.values())


def _find_last_sent_place(connection: Connection[Any], line: Sequence[_Delivery]) -> int:
    """Return the last place that is SENDING or SENT, or 0 if no such delivery can have overtaken an unfinished one."""
    if not any(each.has_rejoined_line and each.is_unfinished for each in line):
        return 0
    first = line[0]
    [(place,)] = connection.execute(_LAST_SENT_PLACE, [first.entity_type, first.entity_id, first.destination])
    return int(place)


def _plan_line(line: Sequence[_Delivery], changes: _Changes, *, locked: Collection[UUID], last_sent_place: int) -> None:
    """Add the changes for one entity and destination to ``changes``. Only ``locked`` deliveries are changed."""
    earlier: defaultdict[str, list[_Delivery]] = defaultdict(list)
    for delivery in line:
        if delivery.is_replacing and delivery.id in locked and delivery.status != Status.SENDING:
            candidates: list[_Delivery] = []
            if not delivery.is_abandoned:
                for type_ in set(delivery.replaced_types):
                    candidates += earlier.pop(type_, [])
            replaced, postponed = _split_candidates(delivery, candidates, locked)
            delivery.is_replacing = bool(postponed)
            for candidate in postponed:
                earlier[candidate.type].append(candidate)
            for candidate in replaced:
                changes.replaced[candidate.id] = delivery.event_id
                _inherit(delivery, candidate, last_sent_place)
            if replaced or not delivery.is_replacing:
                changes.replacements.append(delivery)
        if delivery.is_replaceable:
            earlier[delivery.type].append(delivery)


def _split_candidates(
    replacement: _Delivery, candidates: Sequence[_Delivery], locked: Collection[UUID]
) -> tuple[list[_Delivery], list[_Delivery]]:
    """Return the candidates to replace now, and those to leave for a later call.

    Candidates ahead of one that must be left are left too. Otherwise the replacement would overtake that one, whose
    outdated data could then arrive last.
    """
    replaced: list[_Delivery] = []
    postponed: list[_Delivery] = []
    for candidate in sorted(candidates, key=attrgetter("place"), reverse=True):
        would_overtake = candidate.is_unfinished and bool(postponed)
        if would_overtake or not _can_replace_now(replacement, candidate, locked):
            postponed.append(candidate)
        else:
            replaced.append(candidate)
    return replaced, postponed


def _can_replace_now(replacement: _Delivery, candidate: _Delivery, locked: Collection[UUID]) -> bool:
    if candidate.status == Status.SENDING or candidate.id not in locked:
        return False
    # A candidate that is still replacing must finish first, unless the replacement takes over all of its types.
    return not candidate.is_replacing or set(candidate.replaced_types) <= set(replacement.replaced_types)


def _inherit(replacement: _Delivery, replaced: _Delivery, last_sent_place: int) -> None:
    """Give the replacement the priority and the place of a replaced delivery, if they are ahead of its own."""
    replacement.priority = min(replacement.priority, replaced.priority)
    if replacement.is_unfinished and replaced.is_unfinished and last_sent_place < replaced.place < replacement.place:
        replacement.place = replaced.place
        replacement.predecessor = replaced.predecessor or replaced.id


def _store_changes(connection: Connection[Any], changes: _Changes) -> None:
    survivors = [each for each in changes.replacements if each.id not in changes.replaced]
    predecessors = {each.id: each.predecessor for each in survivors if each.predecessor}
    if predecessors:
        connection.execute(
            _MOVE, {"ids": format_uuid_array(predecessors), "predecessors": format_uuid_array(predecessors.values())}
        )
    if changes.replaced:
        connection.execute(
            _MARK_REPLACED,
            {"ids": format_uuid_array(changes.replaced), "events": format_uuid_array(changes.replaced.values())},
        )
    connection.execute(
        _UPDATE_REPLACEMENTS,
        {
            "ids": format_uuid_array(each.id for each in survivors),
            "priorities": [each.priority for each in survivors],
            "flags": [each.is_replacing for each in survivors],
        },
    )
