"""Reads rows together with their states, so that a state reflects exactly the received changes that its row has."""

from collections.abc import Collection
from typing import NamedTuple

from outbox_mail.sync.noted_changes import apply_notes, assume_baseline
from outbox_mail.sync.notes import Reason
from outbox_mail.sync.rows import Key, Row
from outbox_mail.sync.source import Source
from outbox_mail.sync.state import SyncState
from outbox_mail.sync.store import Entry, Store


class Snapshot(NamedTuple):
    """A row, and its state after all of its notes. The state has not been saved."""

    row: Row
    state: SyncState
    entry: Entry


def lock_snapshots(source: Source, store: Store, keys: Collection[Key]) -> dict[Key, Snapshot]:
    """Lock the rows' entries, and return their snapshots. Leave out a row that changed while it was being read.

    The rows themselves are not locked, because a worker must not wait for the application. A row and its note are
    committed together, so reading the notes before and after the row shows whether the two belong together. A newer
    row is harmless after an ordinary save. After a received change or a deletion, it would be misread.
    """
    entries = store.lock(keys, create=True)
    notes = store.read_notes({key: entry.state.notes.sequence for key, entry in entries.items()})
    states = {key: apply_notes(entry.state, notes[key]) for key, entry in entries.items()}
    rows = source.load_keys(store.handle, entries)
    later_notes = store.read_notes({key: state.notes.sequence + 1 for key, state in states.items()})
    snapshots = {}
    for key, state in states.items():
        reasons = {each.note.reason for each in later_notes[key]}
        # A baseline must not absorb a save whose note it has not seen.
        if not reasons or (reasons == {Reason.SAVED} and (state.record.has_baseline or not state.record.id)):
            snapshots[key] = Snapshot(rows[key], assume_baseline(state, rows[key]), entries[key])
    return snapshots
