"""Emits a sync's events."""

import logging
from collections.abc import Iterable, Sequence
from itertools import batched
from typing import Any, Final, NamedTuple

from outbox_mail.constants import Priority
from outbox_mail.errors import InvalidRequestError
from outbox_mail.events.emission import emit_for_stored_entities
from outbox_mail.events.request import MAX_ENTITY_LENGTHS, MAX_RELATED_ENTITIES, Entity, EventRequest
from outbox_mail.outbox.db.application_database import find_sqlstate
from outbox_mail.outbox.own_names import Shared
from outbox_mail.outbox.write.current_account import NO_ACCOUNT
from outbox_mail.outbox.write.drivers import Statement, make_statement_runner
from outbox_mail.outbox.write.options import validate_entity
from outbox_mail.sync.notes import Note, Reason
from outbox_mail.sync.rows import Key, Row
from outbox_mail.sync.source import Source

_log: Final = logging.getLogger("outbox_mail.sync")

_GROUP_SIZE: Final = 100
"""The events in one transaction. A save of one of their rows waits for it, which takes a few milliseconds."""

# OFFSET 0 makes PostgreSQL read the setting before it changes it.
_REPLACE_LOCK_TIMEOUT_SQL: Final = """
    SELECT previous, set_config('lock_timeout', %(timeout)s, true)
    FROM (SELECT current_setting('lock_timeout') AS previous OFFSET 0) setting"""

_CONFLICT_SQLSTATES: Final = frozenset({"55P03", "57014", "40001"})
"""A lock timeout, which PostgreSQL may also report as a cancellation, and a conflict under REPEATABLE READ."""


class SyncEvent(NamedTuple):
    """An event to emit for a row."""

    key: Key
    note: Note
    required_keys: Sequence[Key] = ()
    """The rows that the destination must have first."""


def build_event(source: Source, row: Row, reason: Reason, names: Iterable[str] = ()) -> SyncEvent:
    """Return the event for a row. ``names`` are the fields that were saved or received."""
    note = Note(reason, row.fingerprint, {name: row.digests[name] for name in names})
    # A link that only a creation needs must not hold up an update. A worker waits for it if it has to create.
    links = row.list_links(row.list_changed_names({}))
    return SyncEvent(row.key, note, [source.get_link_key(link, row.key.account) for link in links])


def emit_events(source: Source, handle: Any, events: Iterable[SyncEvent], priority: Priority | None = None) -> int:
    """Emit events in the transaction of ``handle``, and return their number. By default, each kind has its priority."""
    requests: list[EventRequest] = []
    for key, note, required_keys in events:
        if not is_valid_entity(key):
            # The application's save must not fail because of its data.
            _log.error("sync_key_invalid", extra={"destination": source.destination, "kind": key.kind})
            continue
        type_ = source.get_event_type(key.kind)
        requires: list[Entity] = [
            (each.kind, each.reference) if each.account == key.account else Shared(each.kind, each.reference)
            for each in required_keys
            if each != key and is_valid_entity(each)
        ]
        requests.append(
            {
                "type": type_,
                "data": note.to_data(),
                "entity": (key.kind, key.reference),
                "requires": requires[:MAX_RELATED_ENTITIES],
                "replaces": [type_],
                "priority": source.kinds[key.kind].priority if priority is None else priority,
                "account": key.account or NO_ACCOUNT,
            }
        )
    if requests:
        emit_for_stored_entities(handle, requests)
    return len(requests)


def emit_separately(source: Source, events: Iterable[SyncEvent], priority: Priority | None = None) -> int:
    """Emit each event in a transaction of its own, so that none can deadlock with the application."""
    count = 0
    for event in events:
        with source.orm.begin() as handle:
            count += emit_events(source, handle, [event], priority)
    return count


def emit_in_groups(source: Source, events: Iterable[SyncEvent], priority: Priority | None = None) -> int:
    """Emit many events in short transactions, none of which waits for the application while it holds a lock."""
    count = 0
    for group in batched(events, _GROUP_SIZE, strict=False):
        try:
            with source.orm.begin() as handle:
                emitted = _emit_without_waiting(source, handle, group, priority)
        except Exception as error:
            if find_sqlstate(error) not in _CONFLICT_SQLSTATES:
                raise
            emitted = emit_separately(source, group, priority)
        count += emitted
    return count


def _emit_without_waiting(source: Source, handle: Any, events: Iterable[SyncEvent], priority: Priority | None) -> int:
    """Emit events, or raise the database's error if another transaction has locked one of their entities."""
    run = make_statement_runner(handle)
    # SKIP LOCKED cannot skip an entity that another transaction is inserting, and INSERT has no NOWAIT.
    [(previous, _)] = run(Statement(_REPLACE_LOCK_TIMEOUT_SQL, {"timeout": "1ms"}))
    count = emit_events(source, handle, events, priority)
    # The commit must be able to wait for NOTIFY's lock, and an enclosing transaction must keep its own timeout.
    run(Statement(_REPLACE_LOCK_TIMEOUT_SQL, {"timeout": previous}))
    return count


def is_valid_entity(key: Key) -> bool:
    """Return whether an event can name the row. A text key may be too long, empty or contain a control character."""
    try:
        _, entity_id = validate_entity((key.kind, key.reference), *MAX_ENTITY_LENGTHS, owner=key.account)
    except InvalidRequestError:
        return False
    return entity_id == key.entity_id
