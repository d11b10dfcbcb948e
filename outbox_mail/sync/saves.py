"""Turns the application's writes into events, in the application's own transaction."""

from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace
from typing import Any
from uuid import UUID

from outbox_mail.errors import InvalidRequestError
from outbox_mail.events.remote_ids import DELETED, MAX_REMOTE_ID_LENGTH
from outbox_mail.outbox.own_names import validate_account
from outbox_mail.outbox.write.current_account import NO_ACCOUNT
from outbox_mail.sync.emission import SyncEvent, build_event, emit_events
from outbox_mail.sync.kinds import Kind
from outbox_mail.sync.noted_changes import apply_notes, assume_baseline
from outbox_mail.sync.notes import Note, Reason
from outbox_mail.sync.orm import Save
from outbox_mail.sync.ownership import choose_first_holder, link_record
from outbox_mail.sync.rows import Key, Row
from outbox_mail.sync.source import Source, find_key
from outbox_mail.sync.state import SyncState
from outbox_mail.sync.store import Store


class SaveReporter:
    """Emits the events for what the ORM has saved, and for what the application reports itself."""

    def __init__(self, source: Source) -> None:
        self._source, self._orm = source, source.orm

    def load(self, handle: Any, kind: Kind, ids: Collection[Any], *, lock: bool = False) -> dict[str, Row]:
        """Return the rows that exist in the caller's context, by reference."""
        if not ids:
            return {}
        return self._source.load(handle, kind, ids, self._source.find_default_account(kind), lock=lock)

    def find_key(self, kind: Kind, reference: str, instance: Any) -> Key:
        """Return the key of a model instance that can no longer be loaded."""
        default_account = self._source.find_default_account(kind)
        try:
            return find_key(kind, reference, instance, default_account)
        except Exception:  # noqa: BLE001 - the save must succeed, and catch_up() reports the record that remains
            return Key(kind.name, reference, default_account)

    def report(self, handle: Any, saves: Sequence[Save]) -> None:
        """Emit an event for each save that has changed a mapped row, unless the row is a draft without a record."""
        changed = [save for save in saves if _has_changed(save)]
        drafts = {save.after.key for save in changed if _is_draft(save)}
        if drafts and self._orm.is_postgresql(handle):
            drafts.difference_update(Store(handle, self._source.destination).list_known(drafts))
        is_received = self._orm.is_receiving(handle)
        events = [self._build_event(save, is_received=is_received) for save in changed if save.after.key not in drafts]
        emit_events(self._source, handle, events)

    def report_changed(self, handle: Any, kind: Kind, ids: Iterable[Any]) -> None:
        """Emit the events for rows that were inserted or updated without the ORM."""
        self._orm.flush(handle)
        references = self._source.parse_references(kind, ids)
        rows = self.load(handle, kind, references, lock=True)
        if missing := [reference for reference in references if reference not in rows]:
            advice = "Pass only the keys of rows that exist. For rows that you have deleted, call deleted()"
            raise InvalidRequestError("ids", f"{kind.name} {missing[0][:80]} does not exist", advice)
        self.report(handle, [Save(None, row) for row in rows.values()])

    def report_deleted(self, handle: Any, kind: Kind, ids: Iterable[Any], account: Any) -> None:
        """Emit the events for rows that the transaction deletes without the ORM."""
        self._orm.flush(handle)
        references = self._source.parse_references(kind, ids)
        rows = self.load(handle, kind, references, lock=True)
        saves = []
        for reference in references:
            before = rows.get(reference)
            key = before.key if before else Key(kind.name, reference, self._choose_account(kind, account))
            saves.append(Save(before, Row(key), is_deletion=True))
        self.report(handle, saves)

    def link(self, handle: Any, kind: Kind, row_id: Any, remote_id: Any) -> None:
        """Store that a row is in step with a record."""
        record_id = _validate_remote_id(remote_id)
        self._orm.flush(handle)
        store = Store(handle, self._source.destination)
        with self._orm.join_transaction(handle):
            row = self._lock_row(handle, kind, row_id)
            holders = store.read_holders(kind.name, row.key.account, [record_id])
            # A row that a worker has tried may have been merged into another's. A new one would be a second import.
            if holders and row.key not in holders and not store.list_known([row.key]):
                advice = "Call find_row_id() before you import a record"
                raise InvalidRequestError("remote_id", f"is already the record of {min(holders)}", advice)
            # The event has nothing to write. It returns the id, which the delivery core then stores.
            if not emit_events(self._source, handle, [SyncEvent(row.key, Note(Reason.BEHIND, row.fingerprint))]):
                raise InvalidRequestError("id", "is not a valid entity id", "Use a key of up to 150 characters")
            entry = store.lock([row.key], create=True)[row.key]
            state = _apply_new_notes(store, row, entry.state)
            linked = link_record(state, row, record_id, store.read_last_sequence(row.key), entry.read_at)
            store.save({row.key: linked})

    def find_row_id(self, handle: Any, kind: Kind, remote_id: Any, account: Any) -> Any:
        """Return the primary key of the row that has a record, or None."""
        record_id = _validate_remote_id(remote_id)
        self._orm.flush(handle)
        store = Store(handle, self._source.destination)
        holders = store.read_holders(kind.name, self._choose_account(kind, account), [record_id])
        if not holders:
            return None
        key = choose_first_holder({key: entry.state.record for key, entry in holders.items()})
        return self._orm.parse_id(kind, key.reference)

    def find_unsent_fields(self, handle: Any, kind: Kind, row_id: Any) -> set[str]:
        """Lock a row, and return the fields whose changes the destination has not confirmed."""
        self._orm.flush(handle)
        store = Store(handle, self._source.destination)
        row = self._lock_row(handle, kind, row_id)
        entry = store.read([row.key]).get(row.key)
        state = _apply_new_notes(store, row, entry.state if entry else SyncState())
        return set(row.list_changed_names(state.record.digests))

    def _lock_row(self, handle: Any, kind: Kind, row_id: Any) -> Row:
        [reference] = self._source.parse_references(kind, [row_id])
        row = self.load(handle, kind, [reference], lock=True).get(reference)
        if row is None:
            raise InvalidRequestError("id", f"{kind.name} {reference[:80]} does not exist", "Save the row first")
        return row

    def _build_event(self, save: Save, *, is_received: bool) -> SyncEvent:
        before, after, is_deletion = save
        if is_deletion:
            return build_event(self._source, after, Reason.DELETION_RECEIVED if is_received else Reason.DELETED)
        if not after.exists:
            return build_event(self._source, after, Reason.BEHIND)
        earlier = before.digests if before else {}
        names = [name for name, digest in after.digests.items() if earlier.get(name) != digest]
        event = build_event(self._source, after, Reason.RECEIVED if is_received else Reason.SAVED, names)
        return event._replace(note=replace(event.note, is_update=bool(earlier)))

    def _choose_account(self, kind: Kind, account: Any) -> str | None:
        """Return the account of a row that cannot be read."""
        if account is NO_ACCOUNT or kind.account is NO_ACCOUNT:
            return None
        if account is not None:
            return validate_account(account)
        if kind.account is not None:
            advice = "Pass the row's account, or NO_ACCOUNT"
            raise InvalidRequestError("account", f"is required, because the {kind.name} cannot be read", advice)
        return self._source.find_default_account(kind)


def _apply_new_notes(store: Store, row: Row, state: SyncState) -> SyncState:
    return assume_baseline(apply_notes(state, store.read_notes({row.key: state.notes.sequence})[row.key]), row)


def _has_changed(save: Save) -> bool:
    return save.before is None or save.after.error is not None or save.before.fingerprint != save.after.fingerprint


def _is_draft(save: Save) -> bool:
    """Return whether ``when`` has ruled out a record both before and after the save."""
    if save.before is None:
        return save.after.exists and not save.after.is_wanted
    return not save.before.is_wanted and not save.after.is_wanted


def _validate_remote_id(value: Any) -> str:
    text = str(value) if isinstance(value, str | int | UUID) and not isinstance(value, bool) else ""
    if not 0 < len(text) <= MAX_REMOTE_ID_LENGTH or not text.isprintable() or text == DELETED:
        advice = f"Pass an integer, a UUID or 1 to {MAX_REMOTE_ID_LENGTH} printable characters"
        raise InvalidRequestError("remote_id", "is not a valid id", advice)
    return text
