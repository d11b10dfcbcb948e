"""Carries out ``emit(replaces=..., retries=...)``, as ``replacement_plan.py`` decides.

A replacement takes the place in line (``ordering_seq``) of the first unfinished delivery that it replaces, so whatever
waited for that delivery waits for the replacement. Its ``is_replacing`` flag stays set while a delivery that it names
is ahead of it, because that one may yet be rejected. The relay sweeps the flagged deliveries a page at a time.
"""

from collections.abc import Sequence
from typing import Any, Final
from uuid import UUID

from psycopg import Connection

from outbox_mail.constants import REPLACED_AFTER_SKIP, REPLACED_CODE
from outbox_mail.events.ordering.replacement_lines import IN_LINE_SQL, Selection, read_lines, select_lines
from outbox_mail.events.ordering.replacement_plan import Plan, plan_replacements
from outbox_mail.events.ordering.waits import wake_deliveries
from outbox_mail.events.outbox import EVENTS
from outbox_mail.outbox.db.timeouts import INDEX_SCAN_SETTINGS, set_transaction_parameters
from outbox_mail.outbox.records import format_uuid_array
from outbox_mail.outbox.status import CANCEL, REQUEUE, Status
from outbox_mail.outbox.transition_sql import build_set_clause

SWEEP_PAGE_SIZE: Final = 250

# The ORDER BY selects the partial index, whatever the statistics say.
HAS_REPLACEMENTS_SQL: Final = f"(SELECT true FROM {EVENTS.table} d WHERE d.is_replacing ORDER BY d.id LIMIT 1) IS TRUE"
"""The condition that some delivery has yet to replace all that it can."""

_FLAG: Final = f"UPDATE {EVENTS.table} SET is_replacing = true WHERE id = ANY (%s::uuid[])"
_FIND_FLAGGED: Final = f"SELECT id FROM {EVENTS.table} WHERE is_replacing AND id > %s ORDER BY id LIMIT %s"

# These need not wait for their page, however many others are flagged.
_FIND_BEHIND_NEW_DEAD_LETTERS: Final = f"""
    SELECT flagged.id FROM (
        SELECT m.ordering_key FROM {EVENTS.table} m
        WHERE m.status = '{Status.FAILED}' AND m.failed_at > now() - interval '10 seconds' AND m.blocks IS TRUE
        ORDER BY m.failed_at DESC LIMIT {SWEEP_PAGE_SIZE}) m
    CROSS JOIN LATERAL (
        SELECT d.id FROM {IN_LINE_SQL} AND d.is_replacing IS TRUE ORDER BY d.ordering_seq LIMIT 1) flagged"""

# A lock on a delivery in flight would only delay its worker. `|| ''` keeps the planner on the primary key.
_LOCK: Final = f"""
    SELECT id FROM {EVENTS.table} WHERE id = ANY (%s::uuid[]) AND status || '' <> '{Status.SENDING}'
    FOR NO KEY UPDATE SKIP LOCKED"""

# The replacement also inherits the due time. Otherwise an entity that changes often would never reach the front of a
# backlog, would escape the retry backoff, and could overtake a call that timed out but is still running.
_DUE_AT: Final = f"CASE WHEN p.status = '{Status.PENDING}' THEN p.due_at ELSE greatest(p.due_at, m.due_at) END"
_INHERIT_DUE_TIME: Final = f"""
    UPDATE {EVENTS.table} m SET due_at = {_DUE_AT},
        hold_id = CASE WHEN p.due_at <= now() THEN m.hold_id END
    FROM unnest(%(ids)s::uuid[], %(predecessors)s::uuid[]) AS n (id, predecessor)
    CROSS JOIN LATERAL (
        SELECT p.status, p.due_at FROM {EVENTS.table} p WHERE p.id = n.predecessor LIMIT 1) p
    WHERE m.id = n.id AND m.id = ANY (%(ids)s::uuid[])"""

# A PENDING delivery is cancelled, and a dead letter only gets another code. The caller holds their locks.
_MARK_REPLACED: Final = f"""
    UPDATE {EVENTS.table} m SET {build_set_clause(CANCEL, at="coalesce(m.failed_at, now())")}, blocks = false,
        error_code = '{REPLACED_CODE}', is_replacing = false, error_message = 'replaced by event ' || n.event_id
            || CASE m.error_code WHEN 'skipped' THEN '{REPLACED_AFTER_SKIP}' ELSE '' END
    FROM unnest(%(ids)s::uuid[], %(events)s::uuid[]) AS n (id, event_id)
    WHERE m.id = n.id AND m.id = ANY (%(ids)s::uuid[])"""

# Without its error code, the delivery is not rejected until the destination says so again.
_RETRY: Final = f"""
    UPDATE {EVENTS.table} m SET {build_set_clause(REQUEUE)}, published_at = NULL, due_at = greatest(m.due_at, now()),
        error_code = NULL, error_message = 'retried after event ' || n.event_id
    FROM unnest(%(ids)s::uuid[], %(events)s::uuid[]) AS n (id, event_id)
    WHERE m.id = n.id AND m.id = ANY (%(ids)s::uuid[])"""

_UPDATE: Final = f"""
    UPDATE {EVENTS.table} m SET ordering_seq = n.place, priority = n.priority, is_replacing = n.is_replacing
    FROM unnest(%(ids)s::uuid[], %(places)s::bigint[], %(priorities)s::smallint[], %(flags)s::boolean[])
        AS n (id, place, priority, is_replacing)
    WHERE m.id = n.id AND m.id = ANY (%(ids)s::uuid[])"""


class ReplacementSweep:
    """Revisits the flagged deliveries. Its owner sets ``is_due`` when it is time for the next page."""

    def __init__(self) -> None:
        self.is_due = True
        self._after = UUID(int=0)

    def advance(self, connection: Connection[Any]) -> None:
        """Process one page, and stay due only if it had work and another follows. Requires the routing lock."""
        set_transaction_parameters(connection, INDEX_SCAN_SETTINGS)
        page = [id_ for (id_,) in connection.execute(_FIND_FLAGGED, [self._after, SWEEP_PAGE_SIZE])]
        has_next_page = len(page) == SWEEP_PAGE_SIZE
        is_only_page = not has_next_page and self._after == UUID(int=0)
        urgent = [] if is_only_page else [id_ for (id_,) in connection.execute(_FIND_BEHIND_NEW_DEAD_LETTERS)]
        self._after = page[-1] if has_next_page else UUID(int=0)
        selections = select_lines(connection, page + urgent, are_new=False)
        self.is_due = _update_lines(connection, selections) and has_next_page


def flag_replacements(connection: Connection[Any], ids: Sequence[UUID]) -> None:
    """Mark new deliveries as having to replace earlier ones."""
    if ids:
        connection.execute(_FLAG, [format_uuid_array(ids)])


def replace_deliveries(connection: Connection[Any], new_ids: Sequence[UUID]) -> None:
    """Replace or retry what the new deliveries name, and leave the rest to the sweep. Requires the routing lock."""
    set_transaction_parameters(connection, INDEX_SCAN_SETTINGS)
    selections = select_lines(connection, new_ids, are_new=True)
    flag_replacements(connection, new_ids)
    _update_lines(connection, selections)


def _update_lines(connection: Connection[Any], selections: dict[str, Selection]) -> bool:
    """Plan and store the changes for the selected lines, and return whether there were any."""
    if not selections:
        return False
    # Plan without locks first, to lock only the deliveries that change.
    all_ids = {id_ for each in selections.values() for id_ in each.ids}
    draft = plan_replacements(read_lines(connection, selections), locked=all_ids)
    if not draft.changed:
        return False
    locked = {id_ for (id_,) in connection.execute(_LOCK, [format_uuid_array({*draft.changed, *draft.replaced})])}
    lines = read_lines(connection, selections)
    dead_letters = {
        each.id: each.ordering_key for line in lines for each in line.deliveries if each.status == Status.FAILED
    }
    plan = plan_replacements(lines, locked)
    _store_plan(connection, plan)
    # The relay does not see these change, because they get no new failed_at.
    wake_deliveries(
        connection, {key for id_, key in dead_letters.items() if id_ in plan.replaced or id_ in plan.retried}
    )
    return bool(plan.changed)


def _store_plan(connection: Connection[Any], plan: Plan) -> None:
    survivors = [each for each in plan.changed.values() if each.id not in plan.replaced]
    predecessors = {each.id: each.predecessor for each in survivors if each.predecessor}
    if predecessors:
        connection.execute(
            _INHERIT_DUE_TIME,
            {"ids": format_uuid_array(predecessors), "predecessors": format_uuid_array(predecessors.values())},
        )
    for sql, events in ((_MARK_REPLACED, plan.replaced), (_RETRY, plan.retried)):
        if events:
            connection.execute(sql, {"ids": format_uuid_array(events), "events": format_uuid_array(events.values())})
    connection.execute(
        _UPDATE,
        {
            "ids": format_uuid_array(each.id for each in survivors),
            "places": [each.place for each in survivors],
            "priorities": [each.priority for each in survivors],
            "flags": [each.is_replacing for each in survivors],
        },
    )
