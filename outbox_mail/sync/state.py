"""The state that a sync keeps for each row, and the pure functions that change it.

The state is the column ``sync_state`` in the row of the entity's remote id. It is changed under that row's lock. Only
the delivery core stores remote ids, so a new id waits in ``record_id`` until an event has returned it.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from itertools import groupby
from typing import Any, NamedTuple

from outbox_mail.sync.notes import EmittedNote, Note, Reason
from outbox_mail.sync.rows import Row


@dataclass(frozen=True, kw_only=True)
class SyncState:
    """The state of one row at one destination. The names of its fields are stored."""

    record_id: str | None = None
    """The id of the row's record, or None if no record is known."""
    is_chosen: bool = False
    """Whether ``link()`` or an operator has chosen the record, and no write has read it since."""
    record_reference: str | None = None
    """The reference that a chosen record had when it was first read. It need not be the row's."""
    digests: Mapping[str, str | None] = field(default_factory=dict)
    """The digest of each field as it was last written or received, or None if the field is to be written."""
    has_baseline: bool = False
    """Whether ``digests`` is complete. If it is, a field that it lacks is new to the mapping, and is to be written."""
    must_find_record: bool = False
    """Whether to look for the record even if no field has changed."""
    must_overwrite: bool = False
    """Whether a repair is outstanding, which writes every field that differs."""
    began_remotely: bool = False
    """Whether the row's first change was received, which shows that the destination has a record for it."""
    is_deleted: bool = False
    """Whether the application's transaction has deleted the row."""
    creation_ends_at: float | None = None
    """The latest time at which a creation without a result may take effect, in seconds by the database's clock."""

    sequence: int = 0
    """The number of the last event whose note has been applied."""
    noted_fingerprint: str | None = None
    """The row's fingerprint in the last note."""
    tried_fingerprint: str | None = None
    """The row's fingerprint at an attempt that has not succeeded, or when an operator gave it up."""
    links: Sequence[str] = ()
    """The entities that the row linked to at that attempt."""
    attempt_id: str | None = None
    """Identifies the latest attempt, so that one that has outlived its lease stores nothing."""

    batch_sequence: int = 0
    """The value of ``sequence`` when a batch last took the row, or left it to its own event."""
    served_sequence: int = 0
    """The number of the last event whose changes a batch has written."""
    lease_ends_at: float | None = None
    """The time until which a batch may be writing the record, in seconds by the database's clock."""
    rejection: str | None = None
    """The API's reason for rejecting the row in a batch, until the row's own event has reported it."""

    stored_id: str | None = None
    """The remote id that the delivery core had stored when this state was saved."""
    stored_revision: int = 0
    """The revision of that id."""

    def to_json(self) -> dict[str, Any]:
        """Return the fields that differ from their defaults."""
        values = {each.name: getattr(self, each.name) for each in fields(self)}
        return {name: value for name, value in values.items() if value or value == ""}

    @classmethod
    def from_json(cls, values: Mapping[str, Any]) -> SyncState:
        """Return the stored state, without any keys that a later release has added."""
        return cls(**{each.name: values[each.name] for each in fields(cls) if each.name in values})


class StoredId(NamedTuple):
    """The remote id that the delivery core has stored for a row."""

    remote_id: str | None
    """None if there is no id, or if it was deleted or forgotten."""
    revision: int
    is_stale: bool
    """Whether a replay has put the id in doubt."""
    url_hash: str | None


def adopt_stored_id(state: SyncState, stored: StoredId) -> SyncState:
    """Return the state after any change that an operator, a replay or an earlier function has made to the stored id."""
    is_revised = stored.revision != state.stored_revision
    if is_revised or stored.remote_id not in {state.stored_id, state.record_id}:
        if stored.remote_id is None:
            state = SyncState(sequence=state.sequence, is_deleted=state.is_deleted)
        elif not (stored.is_stale and stored.remote_id == state.record_id):
            # The digests stay, because they say which of the application's changes have not been sent yet.
            is_chosen = is_revised and not stored.is_stale
            state = replace(state, record_id=stored.remote_id, is_chosen=is_chosen, record_reference=None)
    return replace(state, stored_id=stored.remote_id, stored_revision=stored.revision)


def apply_notes(state: SyncState, emitted: Sequence[EmittedNote]) -> SyncState:
    """Return the state after the notes that it has not seen. They must be in order."""
    # An operator who sets an id and gives up an event has entered that event's changes by hand.
    if state.record_id and not state.has_baseline:
        dismissed = [each.sequence for each in emitted if each.is_dismissed]
        if dismissed:
            state = replace(state, digests={}, sequence=max(state.sequence, *dismissed))
    # An operator who gives up an event also gives up any repair that it stands for.
    if any(each.is_dismissed and each.sequence == state.sequence for each in emitted):
        state = replace(state, must_overwrite=False)
    new = [each for each in emitted if each.sequence > state.sequence]
    # Only a transaction's net change counts, so deleting an order's lines and adding them again changes nothing.
    for (_, reason), group in groupby(new, key=lambda each: (each.transaction, each.note.reason)):
        events = list(group)
        digests = {name: digest for each in events for name, digest in each.note.digests.items()}
        state, last = apply_note(state, Note(reason, digests=digests)), events[-1]
        state = replace(
            state,
            sequence=last.sequence,
            noted_fingerprint=last.note.fingerprint or state.noted_fingerprint,
            must_overwrite=state.must_overwrite and not last.is_dismissed,
        )
    return state


def apply_note(state: SyncState, note: Note) -> SyncState:
    """Return the state after one note."""
    match note.reason:
        case Reason.SAVED:
            # The mark stays if a later save restores the value, because the record may have been edited meanwhile.
            changed = [name for name, digest in note.digests.items() if state.digests.get(name) != digest]
            state = replace(_mark_unwritten(state, changed), is_deleted=False)
        case Reason.RECEIVED:
            # A field that is to be written stays so. It may be a list, of which the application changed another part.
            unwritten = {name: None for name, digest in state.digests.items() if digest is None}
            state = replace(state, digests={**state.digests, **note.digests, **unwritten}, is_deleted=False)
            state = replace(state, began_remotely=state.began_remotely or not (state.sequence or state.record_id))
        case Reason.DELETED:
            state = replace(state, is_deleted=True, must_find_record=True)
        case Reason.DELETION_RECEIVED:
            state = replace(_point_to(state, None), is_deleted=True, must_find_record=False, creation_ends_at=None)
        case Reason.REPAIR:
            state = replace(state, must_overwrite=True, must_find_record=True)
        case Reason.RECORD_MISSING:
            state = replace(state, must_find_record=True)
    return state


def assume_baseline(state: SyncState, row: Row) -> SyncState:
    """Assume that a record which the sync has never written is in step, apart from the changes that notes report."""
    if state.has_baseline or not state.record_id or not row.exists or row.error:
        return state
    return replace(state, digests={**row.digests, **state.digests}, has_baseline=True)


def link_record(state: SyncState, row: Row, record_id: str, sequence: int) -> SyncState:
    """Return the state of a row that the application has declared to be in step with a record."""
    return SyncState(
        record_id=record_id,
        is_chosen=True,
        digests=row.digests,
        has_baseline=not row.error,
        sequence=sequence,
        stored_id=state.stored_id,
        stored_revision=state.stored_revision,
    )


def is_behind(state: SyncState, row: Row) -> bool:
    """Return whether an event for the row has anything to write or to report."""
    may_have_record = bool(state.record_id or state.creation_ends_at)
    if not row.exists:
        return not state.is_deleted or may_have_record or state.must_find_record
    if row.error:
        return True
    if state.record_id is None:
        return row.is_wanted or may_have_record
    return state.must_find_record or bool(row.list_changed_names(state.digests))


def is_given_up(state: SyncState, row: Row, *, is_dismissed: bool) -> bool:
    """Return whether the row is unchanged since an attempt failed, or since its dismissed event was emitted."""
    return row.fingerprint == state.tried_fingerprint or (is_dismissed and row.fingerprint == state.noted_fingerprint)


def choose_names(state: SyncState, row: Row, record_id: str | None) -> list[str]:
    """Return the fields to write to a record, or to create one with if ``record_id`` is None."""
    if record_id is None:
        return list(row.fields)
    writes_all = state.must_overwrite or record_id != state.record_id
    return row.list_changed_names({} if writes_all else state.digests)


def needs_confirmation(state: SyncState, stored: StoredId, reference: str) -> bool:
    """Return whether a replay has put the id in doubt, and the record has no reference that could settle the doubt."""
    return stored.is_stale and (state.is_chosen or state.record_reference not in {None, reference})


def start_attempt(state: SyncState, row: Row, attempt_id: str, links: Sequence[str]) -> SyncState:
    """Return the state in which an attempt makes its first request."""
    if state.record_id is None:
        # If the attempt fails and an operator sets an id, a requeue writes these fields to that record.
        state = _mark_unwritten(state, row.fields)
    return replace(
        state,
        is_deleted=state.is_deleted and not row.exists,
        tried_fingerprint=row.fingerprint,
        links=links,
        attempt_id=attempt_id,
        lease_ends_at=None,
        rejection=None,
    )


def is_same_attempt(state: SyncState, expected: SyncState) -> bool:
    """Return whether no other attempt has started, and nobody has chosen another record."""
    return (state.attempt_id, state.record_id) == (expected.attempt_id, expected.record_id)


def start_update(state: SyncState, record_id: str, record_reference: str, digests: Mapping[str, str]) -> SyncState:
    """Return the state in which an update is sent. If it has no result, the changed fields are written again."""
    if record_id != state.record_id:
        state = _point_to(state, record_id)
    elif state.is_chosen:
        state = replace(state, is_chosen=False, record_reference=record_reference)
    # A field that only a repair writes is not marked, because the repair may yet be given up.
    changed = [name for name, digest in digests.items() if state.digests.get(name) != digest]
    return replace(_mark_unwritten(state, changed), has_baseline=True, creation_ends_at=None)


def start_creation(state: SyncState, names: Iterable[str], ends_at: float) -> SyncState:
    """Return the state in which a creation is sent."""
    return replace(_mark_unwritten(_point_to(state, None), names), creation_ends_at=ends_at)


def finish_attempt(
    state: SyncState, record_id: str | None, written: Mapping[str, str], later: Sequence[EmittedNote]
) -> SyncState:
    """Return the state after a successful attempt. ``later`` has the notes that were committed during it."""
    if record_id != state.record_id:
        state = replace(_mark_unwritten(_point_to(state, record_id), written), has_baseline=record_id is not None)
    if state.lease_ends_at:
        state = replace(state, served_sequence=state.batch_sequence)
    # The write may have overwritten a value that was received during it. That field stays marked, and is written back.
    received = {name for each in later if each.note.reason is Reason.RECEIVED for name in each.note.digests}
    confirmed = {name: digest for name, digest in written.items() if name not in received}
    return apply_notes(replace(end_attempt(state), digests={**state.digests, **confirmed}), later)


def end_attempt(state: SyncState) -> SyncState:
    """Return the state of a row that is in step."""
    return replace(
        state,
        must_find_record=False,
        must_overwrite=False,
        creation_ends_at=None,
        tried_fingerprint=None,
        links=(),
        attempt_id=None,
        lease_ends_at=None,
        rejection=None,
    )


def is_ordinary_write(state: SyncState, row: Row) -> bool:
    """Return whether the row needs a plain creation or update, which a batch can make."""
    # A repair writes what differs from the record, and only a fetch shows that reliably.
    if not row.exists or row.error or state.creation_ends_at or state.must_overwrite:
        return False
    return is_behind(state, row) and (state.record_id is not None or not state.began_remotely)


def lease(state: SyncState, ends_at: float) -> SyncState:
    """Return the state of a row that a batch has taken."""
    return replace(state, batch_sequence=state.sequence, lease_ends_at=ends_at)


def end_lease(state: SyncState, ends_at: float) -> SyncState:
    """Return the state of a row whose batch can have no effect after ``ends_at``."""
    return replace(state, lease_ends_at=ends_at, creation_ends_at=state.creation_ends_at and ends_at)


def offer_to_batches(state: SyncState) -> SyncState:
    """Return the state of a row whose batch has not reached the API, so that another one may take it."""
    return replace(state, batch_sequence=0, tried_fingerprint=None, links=(), attempt_id=None, creation_ends_at=None)


def store_rejection(state: SyncState, reason: str, now: float) -> SyncState:
    """Return the state of a row that the API has rejected in a batch."""
    return replace(end_lease(state, now), rejection=reason)


def find_rejection(state: SyncState, row: Row) -> str | None:
    """Return the reason for a batch's rejection, unless the row or a row that it links to has changed since."""
    is_current = state.sequence == state.batch_sequence and row.fingerprint == state.tried_fingerprint
    return state.rejection if is_current else None


def _mark_unwritten(state: SyncState, names: Iterable[str]) -> SyncState:
    return replace(state, digests={**state.digests, **dict.fromkeys(names)})


def _point_to(state: SyncState, record_id: str | None) -> SyncState:
    """Return the state with another record, about whose fields nothing is known."""
    return replace(
        state,
        record_id=record_id,
        began_remotely=False,
        is_chosen=False,
        record_reference=None,
        digests={},
        has_baseline=False,
    )
